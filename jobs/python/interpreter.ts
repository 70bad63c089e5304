/** Runs the programs in python/gradmesh_engine/tools/packages that look at an interpreter's packages and build virtual environments on top of it. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createRequire } from 'node:module'
import { delimiter, dirname, isAbsolute, join } from 'node:path'
import { createInterface } from 'node:readline'
import { AbortedError, CrashedError, InvalidParametersError } from '../../common/index.ts'
import type { Log } from '../../files/projects/index.ts'
import { installerEnvironment } from './node-variables.ts'
import type { Inventory, Packages, Plan, Receiver, Source } from './packages-core.ts'
import { SecretMask } from './secrets.ts'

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

/** Says how to fill a virtual environment. `files` is the folder of the job's requirements. */
export type Recipe = { files: string } & ({ requirements: string; keepsTorch: boolean } | { sources: Source[] } | { plan: Plan })

/** A virtual environment, which also sees the packages of the interpreter that it was built on. */
export interface Layer {
  python: JobPython
  /** Why packages of its requirements file are not in it, by their names. */
  failed: Record<string, string>
  /** The names of the packages that its requirements file needs, including those that the node had. */
  resolved: string[]
}

/** An installation has failed in a way that packages from another node may mend. */
export const UNAVAILABLE = /the package index did not answer|\(from versions: none\)|git clone/

interface ToolOptions {
  signal?: AbortSignal | undefined
  /** Answers the program's questions. */
  answer?(question: never): Promise<unknown>
}

export function listPackages(interpreter: JobPython, signal?: AbortSignal): Promise<Packages> {
  return ask(interpreter, ['versions.list_packages'], `${interpreter.python} cannot list its packages`, signal)
}

/** An interpreter's packages, with what it takes from a job's project, as after `pip install -e .`. */
export interface PackageList {
  values: Packages
  /** The names of the packages whose sources are in the project. */
  ofProject?: string[]
  /** The project's folders from which it imports, such as `src`. */
  importFolders?: string[]
}

export async function describePackages(interpreter: JobPython, project: string | undefined, signal?: AbortSignal): Promise<PackageList> {
  if (project === undefined) return { values: await listPackages(interpreter, signal) }
  return await ask(interpreter, ['versions.describe_for_project', project], `${interpreter.python} cannot list its packages`, signal)
}

/** Returns hashes of the URLs of the indexes that an interpreter's installer uses. */
export function listIndexes(interpreter: JobPython, signal?: AbortSignal): Promise<string[]> {
  return ask(interpreter, ['indexes.list_indexes'], `${interpreter.python} cannot read the settings of its installer`, signal)
}

/** @param cache - a folder of virtual environments, whose distributions are listed after those of the interpreter */
export function takeInventory(interpreter: JobPython, signal?: AbortSignal, cache?: string): Promise<Inventory> {
  const command = ['distributions.take_inventory', ...(cache === undefined ? [] : [cache])]
  return ask(interpreter, command, `${interpreter.python} cannot list its packages`, signal)
}

export function describeReceiver(interpreter: JobPython, signal?: AbortSignal): Promise<Receiver> {
  return ask(interpreter, ['manifest.describe_receiver'], `${interpreter.python} cannot list its packages`, signal)
}

/** Returns the statements with which a script and the modules in some folders import installed packages at their start. */
export function findImports(interpreter: JobPython, script: string, folders: string[], signal?: AbortSignal): Promise<string[]> {
  return ask(interpreter, ['imports.find_imports', script, ...folders], `the imports of ${script} cannot be read`, signal)
}

/** Runs import statements, and returns the top-level modules that they have loaded. */
export function runImports(interpreter: JobPython, statements: string[], signal?: AbortSignal): Promise<string[]> {
  return ask(interpreter, ['imports.run_imports', ...statements], "the script's imports cannot be tried", signal)
}

/** Also has the origin of each package, the indexes, and the editable packages with their folders and with absolute paths. */
export type Description = Inventory & { indexes: string[]; sources: (Source & { folder: string })[] }

export function describeInterpreter(interpreter: JobPython, signal?: AbortSignal): Promise<Description> {
  return ask(interpreter, ['manifest.describe_interpreter'], `${interpreter.python} cannot list its packages`, signal)
}

/** Writes wheels of installed distributions. */
export async function packWheels(
  interpreter: JobPython,
  wheels: { metadata: string; path: string }[],
  signal?: AbortSignal
): Promise<void> {
  const paths = wheels.flatMap(({ metadata, path }) => [metadata, path])
  await ask(interpreter, ['wheels.pack_all', ...paths], 'the wheels cannot be written', signal)
}

/** Returns the dependencies in a pyproject.toml, a lock file of uv or a script's header, as the lines of a requirements file. */
export function readDependencies(interpreter: JobPython, path: string, signal?: AbortSignal): Promise<string[]> {
  return ask(interpreter, ['projects.read_dependencies', path], `--requirements ${path}`, signal)
}

/** Removes a virtual environment, unless it is being built or has been used since a time in milliseconds. Returns whether it has. */
export async function removeLayer(interpreter: JobPython, folder: string, usedBefore: number): Promise<boolean> {
  const { reply } = await runTool(interpreter, ['layers.remove', folder, String(usedBefore / 1000)], {})
  return reply === true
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
  { log, signal, recipe }: { log?: Log | undefined; signal?: AbortSignal | undefined; recipe(): Promise<Recipe> }
): Promise<Layer> {
  const command = ['layers.provide', cache, digest]
  const reply = await runInstaller<Omit<Layer, 'python'> & { python: string }>(base, command, { log, signal, answer: recipe })
  // The programs of the node's own environment stay available, after those of the new one.
  const folders = [reply.python, base.python].filter(isAbsolute).map(dirname)
  const PATH = [...folders, base.env['PATH'] ?? process.env['PATH']].filter(Boolean).join(delimiter)
  return { ...reply, python: { ...base, python: reply.python, env: { ...base.env, PATH } } }
}

/** Runs a program that installs. @throws InvalidParametersError with the installer's cause, or CrashedError if it is killed */
export async function runInstaller<Reply>(
  base: JobPython,
  command: string[],
  options: ToolOptions & { log?: Log | undefined }
): Promise<Reply> {
  const { reply, errors } = await runTool<Reply>(base, command, options)
  if (reply !== undefined) return reply
  options.log?.('info', errors.slice(-LOGGED_LINES))
  throw new InvalidParametersError(`the requirements cannot be installed: ${causeIn(errors)}`)
}

async function ask<Reply>(interpreter: JobPython, command: string[], failure: string, signal: AbortSignal | undefined): Promise<Reply> {
  const { reply, errors } = await runTool<Reply>(interpreter, command, { signal })
  if (reply === undefined) throw new InvalidParametersError(`${failure}: ${causeIn(errors)}`)
  return reply
}

async function runTool<Reply>(
  { python, env }: JobPython,
  args: string[],
  { signal, answer }: ToolOptions
): Promise<{ reply: Reply | undefined; errors: string[] }> {
  signal?.throwIfAborted()
  const root = dirname(createRequire(import.meta.url).resolve('gradmesh/package.json'))
  // The program gets a process group of its own, so that its installer can be killed with it.
  const child = spawn(python, [join(root, 'python/gradmesh_engine/tools/packages/run.py'), ...args], {
    cwd: '/',
    env: { ...installerEnvironment(env), GRADMESH_INSTALLING: '1' },
    detached: true
  })
  let reply: Reply | undefined
  let failure: unknown
  let errors = ''
  const abort = (): void => {
    try {
      if (child.pid !== undefined && child.exitCode === null && child.signalCode === null) process.kill(-child.pid, 'SIGKILL')
    } catch {
      // It has just ended.
    }
  }
  // A broken pipe means that the program has ended, which is reported below.
  child.stdin.on('error', () => {})
  createInterface({ input: child.stdout }).on('line', line => {
    // A site customization may print too.
    if (!line.startsWith('gradmesh ')) return
    const message = JSON.parse(line.slice('gradmesh '.length))
    if ('result' in message) reply = message.result
    else {
      answer?.(message.question as never).then(
        value => child.stdin.write(`${JSON.stringify(value ?? null)}\n`),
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
  // pip names the file in the next line.
  const file = /DO NOT MATCH THE HASHES/.test(cause) ? lines[lines.indexOf(error!) + 1]?.trim().split(' ')[0] : undefined
  if (file !== undefined) return `the file of ${file.replace(/:$/, '')} does not have the hash that the requirements name`
  const isOffline = lines.some(line => line.startsWith('WARNING: Retrying'))
  return `${cause.slice(0, 500)}${isOffline ? '; the package index did not answer' : ''}`
}
