import { type FiredTimer, MAX_TIMERS, type TimerChange } from './timers.ts'

/** Bounds the memory of an actor that gives every timer a new name. */
const MAX_REMEMBERED = 16 * MAX_TIMERS

/**
 * Remembers which timers an actor's code has changed lately. A timer can be cancelled after its message has left the mailbox, while
 * the message is on its way to a sandbox process or in the hands of a `run` loop.
 */
export class TimerChanges {
  #revision = 0
  /** The revision that last changed each timer, oldest first. */
  readonly #revisions = new Map<string, number>()

  /** Must be called once for each call of `Timers.change`. */
  add(changes: readonly TimerChange[]): void {
    this.#revision++
    for (const { name } of changes) {
      this.#revisions.delete(name)
      this.#revisions.set(name, this.#revision)
      if (this.#revisions.size > MAX_REMEMBERED) this.#revisions.delete(this.#revisions.keys().next().value!)
    }
  }

  isOutdated({ name, revision }: FiredTimer): boolean {
    return (this.#revisions.get(name) ?? 0) > revision
  }
}
