/** Limits the lines that a process adds to a job's log, so that a `print` in a loop cannot fill the disks and terminals of all who follow it. */

/** The log takes this many lines at once, and then this many per second. */
const BURST_LINES = 1000
export const LINES_PER_SECOND = 20
/** Of the lines beyond that, this many of the latest wait for their turn, and so does the latest traceback. */
const WAITING_LINES = 100

interface LimitedLine {
  /** The number of the traceback that the line belongs to. */
  traceback?: number | undefined
}

/** Passes lines on in their order. If they come too fast, it leaves out older ones, so the end of the output always gets through. */
export class LineLimit<Line extends LimitedLine> {
  readonly #pass: (lines: Line[]) => void
  #waiting: Line[] = []
  #allowance = BURST_LINES
  #refilledAt = performance.now()
  #timer: NodeJS.Timeout | undefined

  constructor(pass: (lines: Line[]) => void) {
    this.#pass = pass
  }

  add(lines: Line[]): void {
    this.#refill()
    const taken = this.#waiting.length > 0 ? [] : lines.slice(0, Math.max(0, Math.floor(this.#allowance)))
    this.#allowance -= taken.length
    if (taken.length > 0) this.#pass(taken)
    if (taken.length === lines.length) return
    const all = this.#waiting.concat(lines.slice(taken.length))
    const latest = all.findLast(line => line.traceback !== undefined)?.traceback
    const isTraceback = ({ traceback }: Line): boolean => traceback !== undefined && traceback === latest
    const kept = new Set([
      ...all.filter(isTraceback).slice(-2 * WAITING_LINES),
      ...all.filter(line => !isTraceback(line)).slice(-WAITING_LINES)
    ])
    this.#waiting = all.filter(line => kept.has(line))
    this.#timer ??= setTimeout(() => this.flush(), (1000 * (kept.size - this.#allowance)) / LINES_PER_SECOND).unref()
  }

  /** Passes on the lines that wait. Later lines wait longer for that. */
  flush(): void {
    clearTimeout(this.#timer)
    this.#timer = undefined
    const lines = this.#waiting
    this.#waiting = []
    this.#refill()
    this.#allowance -= lines.length
    if (lines.length > 0) this.#pass(lines)
  }

  #refill(): void {
    const now = performance.now()
    this.#allowance = Math.min(BURST_LINES, this.#allowance + ((now - this.#refilledAt) / 1000) * LINES_PER_SECOND)
    this.#refilledAt = now
  }
}
