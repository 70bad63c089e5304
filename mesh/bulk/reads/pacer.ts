import { Pacing, type Priority } from './pacing-core.ts'

const READING_INTERVAL_MS = 10
/** The counter is read for this long after the last piece, because another may follow. */
const LINGER_MS = 1000

/** Starts the pieces that cross one direction of an interface, in their order and at the rate that {@link Pacing} allows. */
export class Pacer {
  readonly #pacing = new Pacing()
  readonly #counter: () => number | undefined
  readonly #waiting: { bytes: number; priority: Priority; signal: AbortSignal; start(): void }[] = []
  #timer: NodeJS.Timeout | undefined

  /** @param counter - returns the bytes that the interface has carried. Without a count, nothing is delayed. */
  constructor(counter: () => number | undefined) {
    this.#counter = counter
  }

  /** Waits until a piece may start or has been cancelled. @returns a function to call once it has arrived or failed */
  async admit(bytes: number, priority: Priority, signal: AbortSignal): Promise<() => void> {
    this.#timer ??= this.#watch()
    await new Promise<void>(start => {
      this.#waiting.push({ bytes, priority, signal, start })
      this.#startNext()
    })
    return () => this.#pacing.end(bytes)
  }

  #startNext(): void {
    while (this.#waiting.length > 0 && (this.#pacing.isOpen || this.#waiting[0]!.signal.aborted)) {
      const { bytes, start } = this.#waiting.shift()!
      this.#pacing.start(bytes)
      start()
    }
  }

  #watch(): NodeJS.Timeout {
    let last = { count: this.#counter(), at: performance.now() }
    let usedAt = last.at
    return setInterval(() => {
      const [count, at] = [this.#counter(), performance.now()]
      const bytes = count === undefined || last.count === undefined ? 0 : Math.max(0, count - last.count)
      const first = this.#waiting.find(({ priority }) => priority === 'awaited') ?? this.#waiting[0]
      this.#pacing.observe(bytes, at - last.at, first?.priority)
      last = { count, at }
      this.#startNext()
      if (first !== undefined || !this.#pacing.isIdle) usedAt = at
      if (at - usedAt < LINGER_MS) return
      clearInterval(this.#timer)
      this.#timer = undefined
    }, READING_INTERVAL_MS).unref()
  }
}
