import type { StrategyEffect } from '../../exchange/strategy.ts'

/** The length of a grace period in ms, or `auto` for a share of a trainer's round. */
export type Grace = number | 'auto'

const AUTO_SHARE = 0.1
/** First rounds differ more: trainers warm up, and some take a script's first batches whole while others divide them. */
const FIRST_AUTO_SHARE = 0.5
/** A push that has begun in time may take this many further grace periods to arrive. The owner's own push takes no time at all. */
const TRANSFER_PERIODS = 5
/** A trainer that is overdue by this many rounds is idle, dead or much slower than the others. */
const OVERDUE_ROUNDS = 1.5

/** A trainer's round lasts from the owner's reply to the start of its next push. */
interface Timing {
  answeredAt: number
  /** The lengths of its last two rounds. */
  roundsMs: number[]
}

interface Window {
  /** The trainers whose replies are held. */
  members: Set<string>
  /** The times by which another push must have begun, and by which it must have arrived. */
  beginBy: number
  arriveBy: number
  /** How far the first member was ahead of its expected time. Whatever made it faster may have made the others faster too. */
  earlyMs: number
  overdueBefore: number
  /** The time for which the timer is set, and the last one for which it has fired. */
  timerAt?: number
  firedAt?: number
}

/**
 * Decides how long the owner of one shard holds its replies, so that trainers that push at about the same time continue from the same
 * parameters. The first push opens a window. It closes when its time is up, or as soon as no other trainer is expected within it.
 *
 * This affects only the time of a reply, so a new owner needs none of this state.
 */
export class GracePeriod {
  readonly #grace: Grace
  readonly #timerId: string
  readonly #ownedSince: number
  readonly #timings = new Map<string, Timing>()
  #window: Window | undefined

  constructor(grace: Grace, timerId: string, now: number) {
    this.#grace = grace
    this.#timerId = timerId
    this.#ownedSince = now
  }

  /** Adds a trainer whose push has arrived to the window, and opens one if necessary. */
  pushed(name: string, beganAt: number): void {
    const timing = this.#timingOf(name)
    const roundMs = Math.max(0, beganAt - timing.answeredAt)
    const share = timing.roundsMs.length === 0 ? FIRST_AUTO_SHARE : AUTO_SHARE
    const graceMs = this.#grace === 'auto' ? share * roundMs : this.#grace
    this.#window ??= {
      members: new Set(),
      beginBy: Infinity,
      arriveBy: Infinity,
      earlyMs: Math.max(0, expectedAt(timing) - beganAt),
      overdueBefore: beganAt - OVERDUE_ROUNDS * roundMs - graceMs
    }
    const window = this.#window
    window.members.add(name)
    // A fast trainer shortens the window that a slow one has opened.
    window.beginBy = Math.min(window.beginBy, beganAt + graceMs)
    window.arriveBy = Math.min(window.arriveBy, beganAt + (1 + TRANSFER_PERIODS) * graceMs)
    timing.roundsMs = [...timing.roundsMs.slice(-1), roundMs]
  }

  /**
   * Closes the window unless a trainer is worth waiting for.
   *
   * @param trainers - those that may still push
   * @param arriving - when each push that is in transit began
   */
  advance(trainers: string[], arriving: ReadonlyMap<string, number>, now: number, effects: StrategyEffect[]): void {
    const window = this.#window
    if (window === undefined) return
    // A timer may fire a little before the clock shows its time.
    const time = Math.max(now, window.firedAt ?? now)
    const deadlines = trainers.map(name => this.#deadlineOf(name, arriving.get(name), window)).filter(deadline => deadline > time)
    if (deadlines.length === 0) {
      if (window.timerAt !== undefined) effects.push({ type: 'cancelTimer', id: this.#timerId })
      this.#window = undefined
      return
    }
    const deadline = Math.max(...deadlines)
    if (deadline !== window.timerAt) effects.push({ type: 'setTimer', id: this.#timerId, delay: deadline - now })
    window.timerAt = deadline
  }

  onTimer(): void {
    if (this.#window !== undefined) this.#window.firedAt = this.#window.timerAt
  }

  holds(name: string): boolean {
    return this.#window?.members.has(name) === true
  }

  answered(name: string, now: number): void {
    this.#timingOf(name).answeredAt = now
  }

  forget(isGone: (name: string) => boolean): void {
    for (const name of this.#timings.keys()) if (isGone(name)) this.#timings.delete(name)
    const members = this.#window?.members ?? []
    if ([...members].every(isGone)) this.#window = undefined
  }

  /** Until when the window stays open for a trainer, or −∞ if it does not wait for that trainer. */
  #deadlineOf(name: string, beganAt: number | undefined, window: Window): number {
    if (window.members.has(name)) return -Infinity
    if (beganAt !== undefined) return beganAt <= window.beginBy ? window.arriveBy : -Infinity
    const expected = expectedAt(this.#timingOf(name))
    const isExpected = expected >= window.overdueBefore && expected - window.earlyMs <= window.beginBy
    return isExpected ? window.beginBy : -Infinity
  }

  #timingOf(name: string): Timing {
    const timing = this.#timings.get(name) ?? { answeredAt: this.#ownedSince, roundsMs: [] }
    this.#timings.set(name, timing)
    return timing
  }
}

/** The earliest time at which a trainer's next push is expected. It takes two rounds to tell, because one may include a pause. */
function expectedAt({ answeredAt, roundsMs }: Timing): number {
  return roundsMs.length < 2 ? answeredAt : answeredAt + Math.min(...roundsMs)
}
