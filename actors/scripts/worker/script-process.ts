import { type ChildProcess, spawn } from 'node:child_process'
import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
import { type Log, PythonOutput } from '../../training/engines/pytorch/index.ts'
import type { Exit } from './calls.ts'

/** How long a script may take to end after SIGTERM, for example to save a checkpoint. */
export const STOP_GRACE_MS = 10_000
/** How long an exit waits for the output before it. A process that has left the script's group may keep the pipes open. */
const OUTPUT_TIMEOUT_MS = 1000
/** The end of the standard error that is searched for the cause of a failure. */
const ERROR_TAIL_LENGTH = 8000
const TRACEBACK = 'Traceback (most recent call last)'
/** A traceback at most this long before an exit is taken for its cause. */
const TEARDOWN_MS = 10_000

export interface ScriptProcessInit {
  python: string
  args: string[]
  cwd: string
  env: NodeJS.ProcessEnv
  log: Log
}

/** One rank of a script. Neither it nor the processes that it starts outlive this process. */
export class ScriptProcess {
  /** It is set once the script has ended and its output has been passed on. */
  exit: Exit | undefined
  readonly #child: ChildProcess
  readonly #ended: Promise<Exit>

  constructor({ python, args, cwd, env, log }: ScriptProcessInit) {
    // The script gets a process group of its own, which Ctrl-C in the node's terminal does not reach.
    this.#child = spawn(python, args, { cwd, env, detached: true, stdio: ['ignore', 'pipe', 'pipe'] })
    this.#ended = this.#watch(log).then(exit => (this.exit = exit))
  }

  /** Sends SIGTERM, and SIGKILL if the script has not ended after {@link STOP_GRACE_MS}. */
  async stop(): Promise<Exit> {
    this.#child.kill('SIGTERM')
    const timer = setTimeout(() => this.#child.kill('SIGKILL'), STOP_GRACE_MS)
    return await this.#ended.finally(() => clearTimeout(timer))
  }

  async #watch(log: Log): Promise<Exit> {
    const child = this.#child
    if (child.pid === undefined) {
      const [error] = await once(child, 'error')
      return { code: 127, signal: null, time: Date.now(), lastError: error.message }
    }
    // The watchdog kills the group when its standard input closes, which also happens if this process is killed.
    const watchdog = spawn('/bin/sh', ['-c', `trap '' TERM; read _; kill -KILL -${child.pid}`], {
      detached: true,
      stdio: ['pipe', 'ignore', 'ignore']
    })
    const output = new PythonOutput([child.stdout!, child.stderr!], log)
    let errors = ''
    let tracebackAt = 0
    child.stderr!.on('data', chunk => {
      if (chunk.includes(TRACEBACK)) tracebackAt = Date.now()
      errors = (errors + chunk).slice(-ERROR_TAIL_LENGTH)
    })
    const closed = once(child, 'close')
    const [code, signal] = await once(child, 'exit')
    // The other ranks fail as soon as this one closes its connections, and may well exit before it does.
    const time = Date.now() - tracebackAt < TEARDOWN_MS ? tracebackAt : Date.now()
    watchdog.stdin.destroy()
    await Promise.race([closed, sleep(OUTPUT_TIMEOUT_MS)])
    output.flush()
    return { code, signal, time, lastError: causeIn(errors) }
  }
}

/** Returns the line of the last exception, or else the last line. Libraries often print warnings after a traceback. */
function causeIn(errors: string): string {
  const lines = errors.split(/[\r\n]/).map(line => line.replace(/^\[rank\d+\]: /, ''))
  const start = lines.findLastIndex(line => line.startsWith(TRACEBACK))
  const exception = start < 0 ? undefined : lines.slice(start + 1).find(line => /^\S/.test(line))
  return (exception ?? lines.findLast(line => line.trim() !== '') ?? '').trim().slice(0, 1000)
}
