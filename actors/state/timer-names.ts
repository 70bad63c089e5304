import { checkTimerCount, type TimerChange } from './timers.ts'

/**
 * The names of an activation's timers, as its sandbox process knows them. The node keeps the timers, but hears of a change only after the
 * process has committed it, which is too late for a rollback.
 */
export class TimerNames {
  /** Leaves out the timers whose turn is in progress, as the node's count does. */
  readonly #waiting: Set<string>
  readonly #running = new Set<string>()

  constructor(names: readonly string[]) {
    this.#waiting = new Set(names)
  }

  /** @throws OverloadedError if there would be too many timers, in which case nothing is changed */
  change(changes: readonly TimerChange[]): void {
    checkTimerCount(this.#waiting, changes)
    for (const { name, timer } of changes) {
      this.#running.delete(name)
      if (timer === undefined) this.#waiting.delete(name)
      else this.#waiting.add(name)
    }
  }

  began(name: string): void {
    if (this.#waiting.delete(name)) this.#running.add(name)
  }

  /** A timer whose turn has failed fires again, unless it has been cancelled or replaced. */
  ended(name: string, hasFailed: boolean): void {
    if (this.#running.delete(name) && hasFailed) this.#waiting.add(name)
  }
}
