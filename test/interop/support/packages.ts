// Interpreters that give one another their packages without nodes, and package indexes on the loopback interface.
import { execFile } from 'node:child_process'
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { cpSync, globSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { basename, dirname, join } from 'node:path'
import { promisify } from 'node:util'
import type { Test } from 'tap'
import { type FetchWheels, type NodePython, openEnvironment, packEnvironment } from '../../../jobs/python/index.ts'
import { packWheels, takeInventory } from '../../../jobs/python/interpreter.ts'
import { chooseWheels } from '../../../jobs/python/packages-core.ts'
import { runPython } from './programs.ts'

/** fixtures/projects/wheels.py explains both forms. */
export type Wheel = string | { release: string; tag?: string; headers?: string[]; files?: Record<string, string>; mark?: string }

/** The metadata of a published release. */
export const PUBLISHED = ['License: MIT', 'Home-page: https://github.com/example/example']

const fixture = (name: string) => new URL(`../fixtures/projects/${name}`, import.meta.url)

export async function run(program: string, args: string[], cwd?: string): Promise<string> {
  return (await promisify(execFile)(program, args, { cwd })).stdout.trim()
}

export const uv = await run('sh', ['-c', 'command -v uv || true'])

/** Imports modules, and returns their versions or marks. */
export function versions(interpreter: string, names: string): Promise<string> {
  return run(interpreter, ['-c', `print(*(__import__(name).VERSION for name in "${names}".split()), sep=", ")`])
}

/** A folder with interpreters, indexes and jobs. It makes pip and uv forget the settings of this machine. */
export class PackageLab {
  readonly root: string
  readonly #t: Test
  readonly #python: string
  #jobs = 0

  constructor(t: Test, python: string) {
    this.root = t.testdir()
    this.#t = t
    this.#python = python
    for (const name of Object.keys(process.env)) if (/^(PIP|UV)_/.test(name)) delete process.env[name]
    Object.assign(process.env, { PIP_NO_CACHE_DIR: '1', UV_NO_CACHE: '1', UV_PYTHON: python, NO_PROXY: '127.0.0.1' })
    process.env['XDG_CONFIG_HOME'] = this.at('config')
  }

  readonly at = (...names: string[]): string => join(this.root, ...names)

  readonly write = (files: Record<string, string>): void => {
    for (const [path, text] of Object.entries(files)) {
      mkdirSync(dirname(path), { recursive: true })
      writeFileSync(path, text)
    }
  }

  readonly siteOf = (node: string): string => this.at(globSync(`${node}/lib/python3.*/site-packages`, { cwd: this.root })[0]!)

  async wheels(folder: string, wheels: Wheel[]): Promise<void> {
    mkdirSync(this.at(folder), { recursive: true })
    const given = wheels.map(wheel => (typeof wheel === 'string' ? wheel : JSON.stringify(wheel)))
    await runPython(this.#python, fixture('wheels.py'), [this.at(folder), ...given])
  }

  /** Serves the wheels in a folder. @param login - `USER:PASSWORD`, if the index needs one */
  async index(folder: string, wheels: Wheel[], login?: string): Promise<{ url: string; requests: string[] }> {
    await this.wheels(folder, wheels)
    const requests: string[] = []
    const content = (name: string) => readFileSync(this.at(folder, name))
    const link = (name: string) => `<a href="/${name}#sha256=${createHash('sha256').update(content(name)).digest('hex')}">${name}</a>`
    const server = createServer(({ url = '', headers }, response) => {
      requests.push(url)
      if (login !== undefined && headers.authorization !== `Basic ${btoa(login)}`) return void response.writeHead(401).end()
      const name = decodeURIComponent(basename(url))
      if (name.endsWith('.whl')) return void response.end(content(name))
      const files = readdirSync(this.at(folder)).filter(file => file.startsWith(`${name.replaceAll('-', '_')}-`))
      response.writeHead(files.length > 0 ? 200 : 404, { 'content-type': 'text/html' }).end(files.map(link).join(''))
    })
    await once(server.listen(0, '127.0.0.1'), 'listening')
    this.#t.teardown(() => void server.close())
    return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}/`, requests }
  }

  /**
   * Makes an interpreter whose pip uses an index, and installs packages.
   *
   * @param base - another Python than that of the tests
   */
  async node(name: string, index: string, packages: string[] = [], base?: string): Promise<{ python: string; environments: string }> {
    if (base === undefined) await runPython(this.#python, fixture('make_venv.py'), [this.at(name), 'pip'])
    else {
      await run(base, ['-m', 'venv', '--without-pip', this.at(name)])
      await run(this.#python, ['-c', 'import os, pip, sys; os.symlink(pip.__path__[0], sys.argv[1])', join(this.siteOf(name), 'pip')])
    }
    this.write({ [this.at(name, 'pip.conf')]: `[global]\nindex-url = ${index}\n` })
    if (packages.length > 0) await this.install(name, packages)
    return { python: this.at(name, 'bin/python'), environments: this.at(`${name}-cache`) }
  }

  async install(node: string, args: string[]): Promise<void> {
    await run(this.at(node, 'bin/python'), ['-m', 'pip', 'install', '--disable-pip-version-check', ...args], this.root)
  }

  /** Returns a job's folder as another node gets it. @param options.script - the text of the job's script */
  async submit(requirements: string, node: NodePython, { env, script }: { env?: Record<string, string>; script?: string } = {}) {
    const [folder, copy] = [this.at(`job-${++this.#jobs}`), this.at(`copy-${this.#jobs}`)]
    const warnings: string[] = []
    if (script !== undefined) this.write({ [this.at('project/job.py')]: script })
    const program = script === undefined ? undefined : { name: 'job.py', project: this.at('project') }
    const options = { folder, warnings, program, devices: [{ node: 'one' }, { node: 'other' }] }
    const packed = await packEnvironment({ requirements, ...(env && { env }) }, node, options)
    for (const name of packed.names) cpSync(join(folder, name), join(copy, name))
    return { folder: copy, warnings, python: packed.python.python }
  }

  /** Returns how another node gets wheels from this one. */
  wheelsOf({ python, environments }: NodePython): FetchWheels {
    return async request => {
      const own = { python, env: {} }
      const wheels = chooseWheels(request, await takeInventory(own, undefined, environments)).map(found => ({
        ...found,
        path: this.at('sent', `${found.name.replaceAll('-', '_')}-${found.version}-${found.tag}.whl`)
      }))
      await packWheels(own, wheels)
      return Object.fromEntries(wheels.map(({ name, path }) => [name, path]))
    }
  }

  /** Installs a job's requirements as a worker does. `log` returns the job's log so far. */
  async open(folder: string, node: NodePython) {
    const lines: string[] = []
    const found = await openEnvironment({ requirements: 'auto' }, node, { folder, log: (_, added) => void lines.push(...added) })
    return { ...found, log: () => lines.join('\n') }
  }
}
