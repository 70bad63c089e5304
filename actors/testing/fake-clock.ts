import { AsyncLocalStorage } from 'node:async_hooks'
import type { Clock } from '../../common/index.ts'

const current = new AsyncLocalStorage<Pick<Clock, 'now'>>()
const open = new Set<FakeClock>()
let restoreDate = (): void => {}

/** A time of day that moves only when it is told to. Until it is closed, `Date` shows it to the code that {@link run} starts. */
export class FakeClock implements Clock {
  #now: number
  readonly #timers = new Set<{ due: number; callback: () => void }>()

  /** @param now - milliseconds since 1970 */
  constructor(now: number) {
    this.#now = now
    if (open.size === 0) restoreDate = replaceDate()
    open.add(this)
  }

  now(): number {
    return this.#now
  }

  setTimer(delay: number, callback: () => void): () => void {
    const timer = { due: this.#now + delay, callback }
    this.#timers.add(timer)
    return () => void this.#timers.delete(timer)
  }

  /** When the next timer is due, or infinity. */
  get nextDue(): number {
    return [...this.#timers].reduce((first, { due }) => Math.min(first, due), Number.POSITIVE_INFINITY)
  }

  /** Moves forward to `time`, and runs the timers that are due by then. */
  moveTo(time: number): void {
    this.#now = Math.max(this.#now, time)
    for (const timer of [...this.#timers]) if (timer.due <= this.#now && this.#timers.delete(timer)) timer.callback()
  }

  run<T>(code: () => T): T {
    return current.run(this, code)
  }

  /** Like {@link run}, but `Date` is a millisecond ahead once the code has slept. */
  runTicking<T>(code: () => T): T {
    let aheadMs = 0
    setTimeout(() => aheadMs++)
    return current.run({ now: () => this.#now + aheadMs }, code)
  }

  close(): void {
    if (open.delete(this) && open.size === 0) restoreDate()
  }
}

/** Other code, such as the test runner, keeps the real time. @returns a function that undoes the replacement */
function replaceDate(): () => void {
  const RealDate = Date
  const now = (): number => current.getStore()?.now() ?? RealDate.now()
  const FakeDate = new Proxy(RealDate, {
    get: (target, name) => (name === 'now' ? now : Reflect.get(target, name)),
    construct: (target, given, type) => Reflect.construct(target, given.length === 0 ? [now()] : given, type),
    apply: () => new RealDate(now()).toString()
  })
  globalThis.Date = FakeDate
  RealDate.prototype.constructor = FakeDate
  return () => {
    RealDate.prototype.constructor = RealDate
    if (globalThis.Date === FakeDate) globalThis.Date = RealDate
  }
}
