import { withSharingAdvice } from '../../../files/sharing/advice.ts'
import { JobProcess, type JobProcessInit } from '../../../jobs/python/index.ts'
import type { ScriptOutput } from '../../../jobs/worker-process/index.ts'
import { FATAL_ERROR, PythonOutput, RANK_PREFIX, TRACEBACK } from '../../engines/pytorch/index.ts'
import type { Exit } from './calls.ts'

/** How long a script may take to end after SIGTERM, for example to save a checkpoint. */
export const STOP_GRACE_MS = 10_000
/** The end of the standard error that is searched for the cause of a failure. */
const ERROR_TAIL_LENGTH = 32_000
/** A traceback at most this long before an exit is taken for its cause. */
const TEARDOWN_MS = 10_000

export interface ScriptProcessInit extends JobProcessInit {
  output: ScriptOutput
  /** Gets every line that the script prints, also those that the job's log leaves out. */
  onLine?(line: string): void
}

/** One rank of a script. Neither it nor the processes that it starts outlive this process. */
export class ScriptProcess {
  /** It is set once the script has ended and its output has been passed on. */
  exit: Exit | undefined
  readonly #child: JobProcess
  readonly #ended: Promise<Exit>

  /** @param isAbrupt - decides `Exit.isAbrupt` */
  constructor({ output, onLine, ...init }: ScriptProcessInit, isAbrupt: (exit: Exit) => Promise<boolean>) {
    this.#child = new JobProcess(init)
    this.#ended = this.#watch(output, onLine).then(async exit => (this.exit = { ...exit, isAbrupt: await isAbrupt(exit) }))
  }

  /** Sends SIGTERM, and SIGKILL if the script has not ended after {@link STOP_GRACE_MS}. */
  async stop(): Promise<Exit> {
    this.#child.kill('SIGTERM')
    const timer = setTimeout(() => this.#child.kill('SIGKILL'), STOP_GRACE_MS)
    return await this.#ended.finally(() => clearTimeout(timer))
  }

  async #watch(script: ScriptOutput, onLine: ScriptProcessInit['onLine']): Promise<Exit> {
    const child = this.#child
    const output = new PythonOutput([child.stdout, child.stderr], { script, onLine, mask: text => child.mask.text(text) })
    let errors = ''
    let tracebackAt = 0
    child.stderr.on('data', chunk => {
      if (chunk.includes(TRACEBACK)) tracebackAt = Date.now()
      errors = (errors + chunk).slice(-ERROR_TAIL_LENGTH)
    })
    const { code, signal } = await child.ended.catch(error => {
      errors = error.message
      return { code: 127, signal: null }
    })
    // The other ranks fail as soon as this one closes its connections, and may well exit before it does.
    const time = Date.now() - tracebackAt < TEARDOWN_MS ? tracebackAt : Date.now()
    output.flush()
    const { overLimit } = child
    return { code, signal, time, lastError: withSharingAdvice(causeIn(errors)), ...(overLimit !== undefined && { overLimit }) }
  }
}

/** Returns the line of the last exception, or else the last line. Libraries often print warnings after a traceback. */
function causeIn(errors: string): string {
  const lines = errors.split(/[\r\n]/).map(line => line.replace(RANK_PREFIX, ''))
  const start = lines.findLastIndex(line => line.startsWith(TRACEBACK))
  // Native code says what is wrong before faulthandler prints the stacks.
  const crash = lines.findIndex((line, i) => i > start && line.startsWith(FATAL_ERROR))
  if (crash >= 0) lines.length = crash
  const exception = start < 0 ? undefined : lines.slice(start + 1).find(line => /^\S/.test(line))
  return (exception ?? lines.findLast(line => line.trim() !== '') ?? '').trim().slice(0, 1000)
}
