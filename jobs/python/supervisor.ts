/**
 * Starts python/gradmesh_engine/tools/supervisor.py, or takes over one that the node has started for a spare.
 *
 * A spare has a temporary folder of its own, whose subfolder `.spare` holds two Unix sockets. A worker takes it over in these steps:
 *
 * 1. It connects to `supervisor`, which from then on treats the connection like its standard input.
 * 2. It connects to `code` three times, for the standard output, the standard error and the channel.
 * 3. Once its imports are done, the code writes a {@link SpareAnswer} to the channel, as one line of JSON.
 * 4. The worker sends the supervisor a line with the job's temporary folder, and waits for the line `joined`.
 * 5. It sends the code the same path as a line of JSON. The channel then carries frames, as after a cold start.
 *
 * When the code has ended, the supervisor writes a line with the exit code, or with the negative number of the signal.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createRequire } from 'node:module'
import { connect } from 'node:net'
import { constants } from 'node:os'
import { dirname, join } from 'node:path'
import type { Duplex } from 'node:stream'
import { CrashedError } from '../../common/index.ts'
import { JobCgroup } from '../../native/index.ts'

export const SPARE_FOLDER = '.spare'

/** All that decides how a Python process starts, apart from its folders. */
export interface PythonCommand {
  python: string
  args: string[]
  /** It has `TMPDIR` only if the job sets that itself. */
  env: NodeJS.ProcessEnv
  memory?: number | undefined
}

export interface JobExit {
  code: number | null
  signal: NodeJS.Signals | null
}

export interface Supervisor {
  pid: number | undefined
  /** The pipe for signals, the code's standard output and error, and any channel. */
  pipes: Duplex[]
  cgroup: JobCgroup | undefined
  /** It rejects if the interpreter cannot be started. */
  exited: Promise<JobExit>
  /** Kills the supervisor itself. */
  kill(): void
}

/** Where a worker finds the spare that its node has given it. */
export interface SpareAddress {
  pid: number
  temporary: string
  cgroup?: string | undefined
}

export interface SpareAnswer {
  /** Why a cold start might differ. The spare then exits. */
  difference: string | null
  /** The number of statements that it has run, and why it has not run the next one. */
  imports: number
  obstacle: string | null
}

export function engineFolder(): string {
  return join(dirname(createRequire(import.meta.url).resolve('gradmesh/package.json')), 'python/gradmesh_engine')
}

export function startSupervisor(
  { python, args, env, memory }: PythonCommand,
  { cwd, temporary, hasChannel }: { cwd: string; temporary: string; hasChannel?: boolean | undefined }
): Supervisor {
  const cgroup = JobCgroup.create(memory)
  const command = ['-S', join(engineFolder(), 'tools/supervisor.py'), temporary, cgroup?.path ?? '', ...args]
  // The supervisor gets a process group of its own, which Ctrl-C in the node's terminal does not reach.
  const child = spawn(python, command, {
    cwd,
    env: { TMPDIR: temporary, ...env },
    detached: true,
    stdio: Array(hasChannel ? 4 : 3).fill('pipe')
  })
  const pipes = child.stdio as unknown as Duplex[]
  // A broken pipe means that the process has ended, which `exited` reports.
  for (const pipe of pipes) pipe.on('error', () => {})
  const exited = once(child, 'exit').then(([code, signal]) => ({ code, signal }))
  return { pid: child.pid, pipes, cgroup, exited, kill: () => void child.kill('SIGKILL') }
}

/**
 * Takes over a spare, which may still be importing. The result has no supervisor if the spare has refused.
 *
 * @param temporary - the job's temporary folder
 * @throws if the spare has ended, or the signal is aborted
 */
export async function takeOver(
  spare: SpareAddress,
  temporary: string,
  signal?: AbortSignal
): Promise<SpareAnswer & { supervisor?: Supervisor }> {
  const pipes: Duplex[] = []
  const disconnect = (): void => {
    for (const pipe of pipes) pipe.destroy()
  }
  let supervisor: Supervisor | undefined
  signal?.addEventListener('abort', disconnect)
  try {
    for (const name of ['supervisor', 'code', 'code', 'code']) {
      // A broken connection shows as a missing line.
      pipes.push(connect(join(spare.temporary, SPARE_FOLDER, name)).on('error', () => {}))
      await once(pipes.at(-1)!, 'connect', { signal })
    }
    const [control, , , channel] = pipes as [Duplex, Duplex, Duplex, Duplex]
    const answer: SpareAnswer = JSON.parse(await nextLine(channel))
    if (answer.difference !== null) return answer
    control.write(`${temporary}\n`)
    if ((await nextLine(control)) !== 'joined') throw new CrashedError('the spare has ended')
    const exited = nextLine(control).then(exitOf, () => exitOf(String(-constants.signals.SIGKILL)))
    channel.write(`${JSON.stringify(temporary)}\n`)
    // The node kills a supervisor that outlasts its connection.
    supervisor = {
      pid: spare.pid,
      pipes,
      cgroup: spare.cgroup === undefined ? undefined : JobCgroup.at(spare.cgroup),
      exited,
      kill: disconnect
    }
    return { ...answer, supervisor }
  } finally {
    signal?.removeEventListener('abort', disconnect)
    if (supervisor === undefined) disconnect()
  }
}

/** Reads a line that nothing follows until it has been answered. @throws CrashedError if the stream ends first */
export function nextLine(stream: Duplex): Promise<string> {
  return new Promise((resolve, reject) => {
    const chunks: Buffer[] = []
    const onClose = (): void => reject(new CrashedError('the spare has ended'))
    const onData = (chunk: Buffer): void => {
      chunks.push(chunk)
      if (!chunk.includes('\n')) return
      stream.off('data', onData).off('close', onClose)
      resolve(String(Buffer.concat(chunks)).trimEnd())
    }
    if (stream.destroyed) onClose()
    stream.on('data', onData).on('close', onClose)
  })
}

function exitOf(line: string): JobExit {
  const [signal] = Object.entries(constants.signals).find(([, number]) => number === -Number(line)) ?? ['SIGKILL']
  return Number(line) >= 0 ? { code: Number(line), signal: null } : { code: null, signal: signal as NodeJS.Signals }
}
