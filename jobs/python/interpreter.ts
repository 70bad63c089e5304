/** Runs python/gradmesh_engine/tools/environment.py, which lists an interpreter's packages and builds virtual environments on top of it. */
import { spawn } from 'node:child_process'
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { createReadStream } from 'node:fs'
import { createRequire } from 'node:module'
import { delimiter, dirname, isAbsolute, join } from 'node:path'
import { createInterface } from 'node:readline'
import { AbortedError, CrashedError, InvalidParametersError } from '../../common/index.ts'
import type { Log } from '../../files/projects/index.ts'
import { extractOnce } from '../../files/projects/index.ts'
import type { Packages } from './packages-core.ts'
import { MAIN_FILE } from './requirements.ts'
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

interface Reply {
  packages?: Packages
  /** It is sent before an installation begins. */
  installs?: true
  python?: string
}

export async function listPackages(interpreter: JobPython, signal?: AbortSignal): Promise<Packages> {
  const { packages, errors } = await runHelper(interpreter, ['packages'], { signal })
  if (packages === undefined) throw new InvalidParametersError(`${interpreter.python} cannot list its packages: ${causeIn(errors)}`)
  return packages
}

/**
 * Returns the interpreter of a virtual environment with the packages of `base` and those of a requirements file. The environment is built
 * unless `cache` has it. Several processes may call this at the same time, and any of them may be killed.
 *
 * @param archive - the packed requirements
 * @throws InvalidParametersError with pip's cause, or CrashedError if the installation is killed
 */
export async function withRequirements(
  base: JobPython,
  archive: string,
  cache: string,
  { log, signal }: { log?: Log | undefined; signal?: AbortSignal | undefined } = {}
): Promise<JobPython> {
  const files = join(dirname(archive), '.requirements')
  await extractOnce(archive, files)
  const hash = createHash('sha256')
  for await (const chunk of createReadStream(archive)) hash.update(chunk)
  const onInstall = () => log?.('info', ['installing the requirements'])
  const { python, errors } = await runHelper(base, ['install', cache, hash.digest('hex'), join(files, MAIN_FILE)], { signal, onInstall })
  if (python === undefined) {
    log?.('info', errors.slice(-LOGGED_LINES))
    throw new InvalidParametersError(`the requirements cannot be installed: ${causeIn(errors)}`)
  }
  // The programs of the node's own environment stay available, after those of the new one.
  const folders = [python, base.python].filter(isAbsolute).map(dirname)
  const PATH = [...folders, base.env['PATH'] ?? process.env['PATH']].filter(Boolean).join(delimiter)
  return { ...base, python, env: { ...base.env, PATH } }
}

async function runHelper(
  { python, env }: JobPython,
  args: string[],
  { signal, onInstall }: { signal: AbortSignal | undefined; onInstall?(): void }
): Promise<Reply & { errors: string[] }> {
  signal?.throwIfAborted()
  const root = dirname(createRequire(import.meta.url).resolve('gradmesh/package.json'))
  // The helper gets a process group of its own. It kills that group when its standard input closes, however this process ends.
  const child = spawn(python, [join(root, 'python/gradmesh_engine/tools/environment.py'), ...args], {
    cwd: '/',
    env: jobEnvironment(env),
    detached: true
  })
  const reply: Reply = {}
  let errors = ''
  createInterface({ input: child.stdout }).on('line', line => {
    // A site customization may print too.
    if (!line.startsWith('gradmesh ')) return
    const message: Reply = JSON.parse(line.slice('gradmesh '.length))
    if (message.installs) onInstall?.()
    Object.assign(reply, message)
  })
  child.stderr.setEncoding('utf8').on('data', chunk => (errors = (errors + chunk).slice(-TAIL_LENGTH)))
  const abort = () => child.stdin.destroy()
  signal?.addEventListener('abort', abort)
  const [, killedBy] = await once(child, 'close').finally(() => signal?.removeEventListener('abort', abort))
  if (signal?.aborted) throw new AbortedError("preparing the job's Python was aborted")
  if (killedBy !== null) throw new CrashedError(`the process that prepares the job's Python was killed (${killedBy})`)
  return {
    ...reply,
    errors: new SecretMask(process.env, env)
      .text(errors)
      .split(/[\r\n]+/)
      .filter(line => line.trim() !== '')
  }
}

/** Returns pip's first error, because the later ones only sum it up, or else the last line. */
function causeIn(lines: string[]): string {
  const error = lines.find(line => /^ERROR: (?!Ignored |Exception:)/.test(line)) ?? lines.findLast(line => line.startsWith('error: '))
  const cause = (error ?? lines.at(-1) ?? 'no reason was given').replace(/^error: /i, '').trim()
  const isOffline = lines.some(line => line.startsWith('WARNING: Retrying'))
  return `${cause.slice(0, 500)}${isOffline ? '; the package index did not answer' : ''}`
}
