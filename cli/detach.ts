/**
 * Runs a node in the background. `mesh join --detach` starts its own command line again in a new session, with a log file for its output.
 * Until the node is ready, it also sends that output to the command, which prints it.
 */
import { spawn } from 'node:child_process'
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { closeSync, existsSync, mkdirSync, openSync, renameSync, rmSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { GradmeshError, InvalidParametersError } from '../common/index.ts'
import type { Context, World } from './context.ts'
import { INTERRUPTED, interruptible } from './interrupt.ts'
import type { Sink } from './terminal/output.ts'

/** Marks the background process, and holds the path that its log has until the node has chosen a state folder. */
const LOG_VARIABLE = 'GRADMESH_DETACHED_LOG'
const LOG_FILE = 'node.log'

export interface DetachedNode {
  pid: number
  stateDir: string
  log: string
}

type StreamName = 'stdout' | 'stderr'
type Message = { type: StreamName; text: string } | { type: 'ready'; node: DetachedNode }

/**
 * Starts the background process, and waits until its node is ready.
 *
 * @param folder - where the log begins
 * @returns undefined if the node has failed with an error of its own, whose exit code is then that of this command
 */
export async function startDetached(context: Context, folder: string): Promise<DetachedNode | undefined> {
  const [program, ...args] = context.commandLine ?? []
  if (program === undefined) throw new InvalidParametersError('--detach works only in the mesh command')
  const log = join(folder, `starting-${randomUUID()}.log`)
  const file = createLog(log)
  const child = spawn(program, args, { detached: true, stdio: ['ignore', file, file, 'ipc'], env: { ...context.env, [LOG_VARIABLE]: log } })
  closeSync(file)

  const ready = Promise.withResolvers<DetachedNode>()
  let hasPrintedError = false
  child.on('message', (message: Message) => {
    if (message.type === 'ready') return ready.resolve(message.node)
    hasPrintedError ||= /^(error: |\{"type":"error")/.test(message.text)
    context[message.type].write(message.text)
  })
  const ended = once(child, 'close').then(() => undefined)
  const node = await interruptible(
    context,
    // A terminal that closes, or a reader such as `head`, does not cancel the start.
    (_, by) => by === 'SIGHUP' || child.kill('SIGTERM'),
    () => Promise.race([ready.promise, ended])
  )
  if (node !== undefined && !child.killed) {
    if (child.connected) child.disconnect()
    child.unref()
    return node
  }
  await ended
  if (!hasPrintedError && !child.killed) {
    throw new GradmeshError(`the node ended with ${child.signalCode ?? `exit code ${child.exitCode}`} while it was starting; see ${log}`)
  }
  rmSync(log, { force: true })
  context.exitCode = child.killed ? INTERRUPTED : child.exitCode || 1
  return undefined
}

/** Only the user may read the log, because it can hold an invite and the dashboard's token. */
function createLog(path: string): number {
  try {
    mkdirSync(dirname(path), { recursive: true, mode: 0o700 })
    return openSync(path, 'ax', 0o600)
  } catch (cause) {
    const { code } = cause as NodeJS.ErrnoException
    throw new InvalidParametersError(`cannot write the node's log in ${dirname(path)} (${code}); give another --state-dir`, { cause })
  }
}

/** Returns what differs in the world of a process that {@link startDetached} has started, and nothing in any other process. */
export function detachedWorld(): Partial<World> {
  const log = process.env[LOG_VARIABLE]
  if (log === undefined) return {}
  delete process.env[LOG_VARIABLE]
  // The command disconnects when the node is ready, and the node also outlives a command that is killed earlier.
  const send = (message: Message): void => void (process.connected && process.send?.(message, () => {}))
  const sink = (type: StreamName): Sink => ({
    write(text) {
      const isJson = text.startsWith('{')
      process[type].write(isJson ? text : `${new Date().toISOString()} ${text}`)
      send({ type, text })
    }
  })
  return {
    stdout: sink('stdout'),
    stderr: sink('stderr'),
    reportReady: stateDir => send({ type: 'ready', node: { pid: process.pid, stateDir, log: moveLog(log, stateDir) } })
  }
}

/** Moves the open log into the state folder, and keeps that of the previous run. @returns the log's path */
function moveLog(log: string, stateDir: string): string {
  const path = join(stateDir, LOG_FILE)
  if (existsSync(path)) renameSync(path, `${path}.1`)
  try {
    renameSync(log, path)
    return path
  } catch (error) {
    // An open file cannot move to another file system, where the state folder of a Slurm job may be.
    if ((error as NodeJS.ErrnoException).code === 'EXDEV') return log
    throw error
  }
}
