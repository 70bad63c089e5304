import type { Readable } from 'node:stream'
import type { EngineContext } from '../engine.ts'

export type Log = NonNullable<EngineContext['log']>

/** The log takes this many lines at once, and then this many per second, so that a `print` in a loop cannot fill every node's disk. */
const BURST_LINES = 1000
const LINES_PER_SECOND = 20
const MAX_LINE_LENGTH = 2000
/** An error repeats this many of the last lines. */
const TAIL_LINES = 20
const MAX_TRACEBACK_LINES = 200

/** Passes what a Python process prints on to a job's log. */
export class PythonOutput {
  readonly #log: Log | undefined
  #tail: string[] = []
  #allowance = BURST_LINES
  #refilledAt = performance.now()
  #dropped = 0
  #reportedAt = Number.NEGATIVE_INFINITY

  constructor(streams: Readable[], log: Log | undefined) {
    this.#log = log
    for (const stream of streams) {
      let rest = ''
      stream.setEncoding('utf8').on('data', (chunk: string) => {
        // A progress bar ends its lines with a carriage return.
        const lines = (rest + chunk).split(/[\r\n]/)
        rest = lines.pop()!.slice(0, MAX_LINE_LENGTH)
        this.#add(lines.filter(line => line.trim() !== '').map(line => line.slice(0, MAX_LINE_LENGTH)))
      })
      stream.on('end', () => this.#add(rest.trim() === '' ? [] : [rest]))
    }
  }

  /** Returns the message for a failure. The traceback goes into the log if there is one, and otherwise into further lines of the message. */
  explain(summary: string, traceback = ''): string {
    const lines = traceback.split('\n').filter(line => line !== '')
    const shown = lines.slice(-MAX_TRACEBACK_LINES).map(line => line.slice(0, MAX_LINE_LENGTH))
    if (this.#log === undefined) return [summary, ...[...this.#tail, ...shown].map(line => `  | ${line}`)].join('\n')
    this.flush()
    if (shown.length > 0) this.#log('error', shown)
    return summary
  }

  /** Reports the lines that were left out. */
  flush(): void {
    if (this.#dropped === 0) return
    this.#log?.('warn', [`${this.#dropped} lines of Python's output were left out, because the log takes ${LINES_PER_SECOND} per second`])
    this.#dropped = 0
    this.#reportedAt = performance.now()
  }

  #add(lines: string[]): void {
    const now = performance.now()
    this.#tail = [...this.#tail, ...lines].slice(-TAIL_LINES)
    this.#allowance = Math.min(BURST_LINES, this.#allowance + ((now - this.#refilledAt) / 1000) * LINES_PER_SECOND)
    this.#refilledAt = now
    const taken = lines.slice(0, Math.floor(this.#allowance))
    this.#allowance -= taken.length
    this.#dropped += lines.length - taken.length
    if (taken.length > 0) this.#log?.('info', taken)
    if (now - this.#reportedAt > 10_000) this.flush()
  }
}
