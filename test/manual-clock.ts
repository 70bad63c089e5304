import type { Clock } from '../common/index.ts'

/** A clock that moves only when a test advances it. */
export class ManualClock implements Clock {
  #now = 0
  readonly #timers = new Set<{ at: number; callback(): void }>()

  now(): number {
    return this.#now
  }

  setTimer(delay: number, callback: () => void): () => void {
    const timer = { at: this.#now + delay, callback }
    this.#timers.add(timer)
    return () => void this.#timers.delete(timer)
  }

  /** Runs the timers that fall due, in order, and lets promises settle between them. */
  async advance(ms: number): Promise<void> {
    const end = this.#now + ms
    for (;;) {
      await new Promise(setImmediate)
      const [next] = [...this.#timers].sort((a, b) => a.at - b.at)
      if (next === undefined || next.at > end) break
      this.#timers.delete(next)
      this.#now = next.at
      next.callback()
    }
    this.#now = end
  }
}
