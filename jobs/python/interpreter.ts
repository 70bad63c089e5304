/** Runs the programs in python/gradmesh_engine/tools that look at an interpreter's packages and build virtual environments on top of it. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createRequire } from 'node:module'
import { delimiter, dirname, isAbsolute, join } from 'node:path'
import { createInterface } from 'node:readline'
import { AbortedError, CrashedError, InvalidParametersError } from '../../common/index.ts'
import type { Log } from '../../files/projects/index.ts'
import type { Inventory, Packages, Source } from './packages-core.ts'
import { jobEnvironment, SecretMask } from './secrets.ts'

/** The end of pip's output that is searched for the cause of a failure, and the part of it that goes into the log. */
const TAIL_LENGTH = 32_000
const LOGGED_LINES = 40

/** How a job's Python code is started on this node. */
export interface JobPython {
  python: string
  /** The variables to add to those of the node. */
  env: Record<string, string>
  /** The job's folder on this node. The processes of one folder share a temporary folder. @default the process gets its own */
  folder?: string | undefined
  /** The job's option of that name. */
  memory?: number | undefined
}

/** Says how to fill a virtual environment. `files` is a folder that is copied into it. */
export type Recipe =
  | { files: string; requirements: string; kept: string[] }
  | { files: string; sources: Source[] }
  | { packages: { name: string; wheel?: string | undefined; pin?: string | undefined }[] }

/** A virtual environment, which also sees the packages of the interpreter that it was built on. */
export interface Layer {
  python: JobPython
  /** Why packages of its recipe are not in it, by their names. */
  failed: Record<string, string>
  /** Whether it has just been built, so that another attempt at those packages is of no use. */
  isRecent: boolean
}

/** An installation has failed in a way that packages from another node may mend. */
export const UNAVAILABLE = /the package index did not answer|\(from versions: none\)|git clone/

interface ToolOptions {
  signal?: AbortSignal | undefined
  /** Answers a program that has announced an installation. */
  recipe?(): Promise<Recipe>
}

export async function listPackages(interpreter: JobPython, signal?: AbortSignal): Promise<Packages> {
  const failure = `${interpreter.python} cannot list its packages`
  return (await ask<{ packages: Packages }>(interpreter, ['environment.py', 'packages'], failure, signal)).packages
}

/** @param cache - a folder of virtual environments, whose distributions are listed after those of the interpreter */
export function takeInventory(interpreter: JobPython, signal?: AbortSignal, cache?: string): Promise<Inventory> {
  const command = ['distributions.py', 'list', ...(cache === undefined ? [] : [cache])]
  return ask(interpreter, command, `${interpreter.python} cannot list its packages`, signal)
}

/** Also returns the editable packages, each with its folder, and with absolute paths. */
export function findSources(
  interpreter: JobPython,
  signal?: AbortSignal
): Promise<Inventory & { sources: (Source & { folder: string })[] }> {
  return ask(interpreter, ['distributions.py', 'sources'], `${interpreter.python} cannot list its packages`, signal)
}

/** Writes wheels of installed distributions. */
export async function packWheels(
  interpreter: JobPython,
  wheels: { metadata: string; path: string }[],
  signal?: AbortSignal
): Promise<void> {
  const paths = wheels.flatMap(({ metadata, path }) => [metadata, path])
  await ask(interpreter, ['distributions.py', 'pack', ...paths], 'the wheels cannot be written', signal)
}

/** Returns the dependencies in a pyproject.toml, a lock file of uv or a script's header, as the lines of a requirements file. */
export async function readDependencies(interpreter: JobPython, path: string, signal?: AbortSignal): Promise<string[]> {
  return (await ask<{ lines: string[] }>(interpreter, ['dependencies.py', path], `--requirements ${path}`, signal)).lines
}

/** Removes a virtual environment, unless it is being built or has been used since a time in milliseconds. Returns whether it has. */
export async function removeLayer(interpreter: JobPython, folder: string, usedBefore: number): Promise<boolean> {
  const { reply } = await runTool(interpreter, ['environment.py', 'remove', folder, String(usedBefore / 1000)], {})
  return reply !== undefined
}

/**
 * Returns a virtual environment on top of `base`, and builds it unless `cache` has it. Several processes may call this at the same time,
 * and any of them may be killed.
 *
 * @param digest - identifies what the environment adds
 * @param options.recipe - is called only if this process has to build it
 * @throws InvalidParametersError with the installer's cause, or CrashedError if the installation is killed
 */
export async function provideLayer(
  base: JobPython,
  cache: string,
  digest: string,
  { log, ...options }: ToolOptions & Required<Pick<ToolOptions, 'recipe'>> & { log?: Log | undefined }
): Promise<Layer> {
  const command = ['environment.py', 'provide', cache, digest]
  const { reply, errors } = await runTool<Omit<Layer, 'python'> & { python: string }>(base, command, options)
  if (reply === undefined) {
    log?.('info', errors.slice(-LOGGED_LINES))
    throw new InvalidParametersError(`the requirements cannot be installed: ${causeIn(errors)}`)
  }
  // The programs of the node's own environment stay available, after those of the new one.
  const folders = [reply.python, base.python].filter(isAbsolute).map(dirname)
  const PATH = [...folders, base.env['PATH'] ?? process.env['PATH']].filter(Boolean).join(delimiter)
  return { ...reply, python: { ...base, python: reply.python, env: { ...base.env, PATH } } }
}

async function ask<Reply>(interpreter: JobPython, command: string[], failure: string, signal: AbortSignal | undefined): Promise<Reply> {
  const { reply, errors } = await runTool<Reply>(interpreter, command, { signal })
  if (reply === undefined) throw new InvalidParametersError(`${failure}: ${causeIn(errors)}`)
  return reply
}

async function runTool<Reply>(
  { python, env }: JobPython,
  [program, ...args]: string[],
  { signal, recipe }: ToolOptions
): Promise<{ reply: Reply | undefined; errors: string[] }> {
  signal?.throwIfAborted()
  const root = dirname(createRequire(import.meta.url).resolve('gradmesh/package.json'))
  // The program gets a process group of its own. While it installs, it kills that group when its standard input closes.
  const child = spawn(python, [join(root, 'python/gradmesh_engine/tools', program!), ...args], {
    cwd: '/',
    env: jobEnvironment(env),
    detached: true
  })
  let reply: Reply | undefined
  let failure: unknown
  let errors = ''
  const abort = () => child.stdin.destroy()
  // A broken pipe means that the program has ended, which is reported below.
  child.stdin.on('error', () => {})
  createInterface({ input: child.stdout }).on('line', line => {
    // A site customization may print too.
    if (!line.startsWith('gradmesh ')) return
    const message = JSON.parse(line.slice('gradmesh '.length))
    if (!message.installs) reply = message
    else {
      recipe?.().then(
        steps => child.stdin.write(`${JSON.stringify(steps)}\n`),
        error => {
          failure = error
          abort()
        }
      )
    }
  })
  child.stderr.setEncoding('utf8').on('data', chunk => (errors = (errors + chunk).slice(-TAIL_LENGTH)))
  signal?.addEventListener('abort', abort)
  const [, killedBy] = await once(child, 'close')
    .catch(cause => {
      throw new InvalidParametersError(`${python} cannot be started (${cause.code}); install Python, or put it on the PATH`, { cause })
    })
    .finally(() => signal?.removeEventListener('abort', abort))
  if (signal?.aborted) throw new AbortedError("preparing the job's Python was aborted")
  if (failure !== undefined) throw failure
  if (killedBy !== null) throw new CrashedError(`the process that prepares the job's Python was killed (${killedBy})`)
  const lines = new SecretMask(process.env, env).text(errors).split(/[\r\n]+/)
  return { reply, errors: lines.filter(line => line.trim() !== '') }
}

/** Returns pip's first error, because the later ones only sum it up, or else the last line. */
function causeIn(lines: string[]): string {
  const error = lines.find(line => /^ERROR: (?!Ignored |Exception:)/.test(line)) ?? lines.findLast(line => line.startsWith('error: '))
  const cause = (error ?? lines.at(-1) ?? 'no reason was given').replace(/^error: /i, '').trim()
  const isOffline = lines.some(line => line.startsWith('WARNING: Retrying'))
  return `${cause.slice(0, 500)}${isOffline ? '; the package index did not answer' : ''}`
}
