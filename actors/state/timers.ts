import { type Clock, NotDeliveredError, OverloadedError, systemClock } from '../../common/index.ts'
import { decodeValue, encodeCanonical } from '../values.ts'
import type { Patch, PersistentState } from './patches.ts'

/** The most timers that one actor may have. */
export const MAX_TIMERS = 256
/** The longest delay that Node.js timers support. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1
/** Stored fields with this prefix are timers. */
const PREFIX = 't'

/** A timer whose turn did not start is retried after the first delay. After each failed turn the delay doubles, up to the maximum. */
const RETRY_MS = 1000
const MAX_RETRY_MS = 600_000
/** A timer's turn has no deadline, but one that lasts this long is reported. */
const LONG_TURN_MS = 60_000

/** Timers are due at a time of day, because they move between machines. */
const wallClock: Clock = { ...systemClock, now: () => Date.now() }

export interface Timer {
  /** Milliseconds since 1970. */
  due: number
  method: string
  argument: Uint8Array
  /** The number of consecutive failed turns. */
  failures?: number
}

/** Sets the named timer, or removes it if `timer` is undefined. */
export interface TimerChange {
  name: string
  timer?: Timer | undefined
}

interface Armed extends Timer {
  /** When the timer fires next, in milliseconds since 1970. It is infinite while the timer's turn is pending. */
  next: number
}

/** Tells the actor's code which timer caused a turn. */
export interface FiredTimer {
  name: string
  /** How many commits of this activation had changed timers when the turn left the mailbox. */
  revision: number
}

/** Callbacks that report the progress of a timer's turn. */
export interface TimerTurn {
  /** @returns undefined if the timer has been cancelled or replaced, in which case the turn must not run */
  began(): FiredTimer | undefined
  /** Called when the handler has returned or thrown, before its changes are durable. */
  ended(error?: Error): void
}

export interface TimersInit {
  /** Its time is in milliseconds since 1970. @default the machine's clock */
  clock?: Clock | undefined
  /** Runs a turn for a timer. Rejects if the turn cannot start or fails. */
  take(method: string, argument: unknown, turn: TimerTurn): Promise<unknown>
  /** @param retryMs - the delay until the timer fires again */
  failed(name: string, error: Error, retryMs: number): void
  stillRunning?(name: string, elapsedMs: number): void
}

/**
 * The durable timers of one activation, which are stored as fields of its state. A timer is removed in the same commit as the changes of
 * its turn. If that turn never runs, fails or is not committed, the timer fires again, on this node or on the actor's next one.
 */
export class Timers {
  readonly #init: TimersInit
  readonly #timers = new Map<string, Armed>()
  readonly #changed = new Set<string>()
  /** Timers whose turn is in progress. They are removed when it succeeds. */
  readonly #running = new Set<Armed>()
  readonly #clock: Clock
  #cancel: (() => void) | undefined
  #closed = false
  #revision = 0

  constructor(init: TimersInit) {
    this.#init = init
    this.#clock = init.clock ?? wallClock
  }

  begin(fields: Map<string, Uint8Array>): void {
    for (const [name, bytes] of fields) {
      const timer = decodeValue(bytes, 'timer') as Timer
      this.#timers.set(name.slice(PREFIX.length), { ...timer, next: timer.due })
    }
    this.#arm()
  }

  /** @throws OverloadedError if there would be too many timers, in which case nothing is changed */
  change(changes: readonly TimerChange[]): void {
    const waiting = [...this.#timers].flatMap(([name, timer]) => (this.#running.has(timer) ? [] : [name]))
    checkTimerCount(waiting, changes)
    this.#revision++
    for (const { name, timer } of changes) this.#set(name, timer)
    this.#arm()
  }

  /** Deletes before it adds, because timers that are due together fire in the order in which they were set. */
  #set(name: string, timer: Timer | undefined): void {
    this.#timers.delete(name)
    if (timer !== undefined) this.#timers.set(name, { ...timer, next: timer.due })
    this.#changed.delete(name)
    this.#changed.add(name)
  }

  erase(): void {
    this.change([...this.#timers.keys()].map(name => ({ name })))
  }

  /** Returns the changes since the last call, as stored fields. */
  patch(): Omit<Patch, 'version'> | undefined {
    if (this.#changed.size === 0) return undefined
    const patch: Omit<Patch, 'version'> = { set: [], del: [] }
    for (const name of this.#changed) {
      const timer = this.#timers.get(name)
      patch.del.push(PREFIX + name)
      if (timer !== undefined) patch.set.push(encodeTimer(name, timer))
    }
    this.#changed.clear()
    return patch
  }

  close(): void {
    this.#closed = true
    this.#cancel?.()
    this.#timers.clear()
  }

  #arm(): void {
    this.#cancel?.()
    // A handler that outlives its activation may still set timers.
    if (this.#closed) return
    const next = Math.min(...[...this.#timers.values()].map(t => t.next))
    if (!Number.isFinite(next)) return
    this.#cancel = this.#clock.setTimer(Math.min(MAX_TIMEOUT_MS, Math.max(0, next - this.#clock.now())), () => this.#due())
  }

  #due(): void {
    const now = this.#clock.now()
    const due = [...this.#timers].filter(([, timer]) => timer.next <= now).sort(([, a], [, b]) => a.next - b.next)
    for (const [name, timer] of due) this.#fire(name, timer)
    this.#arm()
  }

  #fire(name: string, timer: Armed): void {
    timer.next = Number.POSITIVE_INFINITY
    let begun = false
    let report: NodeJS.Timeout | undefined
    const isCurrent = () => this.#timers.get(name) === timer
    const again = (delay: number) => {
      timer.next = this.#clock.now() + delay
      if (isCurrent()) this.#arm()
    }
    const turn: TimerTurn = {
      began: () => {
        if (!isCurrent()) return undefined
        begun = true
        this.#running.add(timer)
        report = setTimeout(() => this.#init.stillRunning?.(name, LONG_TURN_MS), LONG_TURN_MS).unref()
        return { name, revision: this.#revision }
      },
      ended: error => {
        this.#running.delete(timer)
        clearTimeout(report)
        // The handler may have scheduled the timer again.
        if (!isCurrent()) return
        if (error instanceof NotDeliveredError) return again(RETRY_MS)
        if (error === undefined) return this.#set(name, undefined)
        const { method, argument, failures = 0 } = timer
        const retryMs = Math.min(MAX_RETRY_MS, RETRY_MS * 2 ** failures)
        this.#init.failed(name, error, retryMs)
        // The delay is stored, so that a passivation does not shorten it.
        this.#set(name, { due: this.#clock.now() + retryMs, method, argument, failures: failures + 1 })
        this.#arm()
      }
    }
    // Once the turn has started, only `ended` decides its outcome, even after a timeout.
    this.#init.take(timer.method, decodeValue(timer.argument, 'argument of a timer'), turn).catch(() => {
      if (!begun) again(RETRY_MS)
    })
  }
}

/** @throws OverloadedError if the changes would leave too many timers */
export function checkTimerCount(before: Iterable<string>, changes: readonly TimerChange[]): void {
  const names = new Set(before)
  for (const { name, timer } of changes) {
    if (timer === undefined) names.delete(name)
    else names.add(name)
  }
  if (names.size > MAX_TIMERS) throw new OverloadedError(`an actor has at most ${MAX_TIMERS} timers`)
}

export function encodeTimer(name: string, { due, method, argument, failures }: Timer): [string, Uint8Array] {
  return [PREFIX + name, encodeCanonical({ due, method, argument, ...(failures && { failures }) }, 'timer')]
}

/** Whether a stored field is a timer. */
export function isTimer(field: string): boolean {
  return field.startsWith(PREFIX)
}

/** Separates stored fields into the actor's state and its timers. Timers alone are no state: the actor's code sees a new actor. */
export function splitTimers(kept: PersistentState | undefined): { state: PersistentState | undefined; timers: Map<string, Uint8Array> } {
  const entries = [...(kept?.fields ?? [])]
  const fields = new Map(entries.filter(([name]) => !isTimer(name)))
  const state = kept === undefined || fields.size === 0 ? undefined : { version: kept.version, fields }
  return { state, timers: new Map(entries.filter(([name]) => isTimer(name))) }
}

export function timerNames(timers: Map<string, Uint8Array>): string[] {
  return [...timers.keys()].map(field => field.slice(PREFIX.length))
}

/** Decodes the timers that {@link splitTimers} returns. `due` is in milliseconds since 1970. */
export function listTimers(timers: Map<string, Uint8Array>): { name: string; call: string; due: number }[] {
  return decodeTimers(timers).map(([name, { method, due }]) => ({ name, call: method, due }))
}

/** Like {@link listTimers}, with the encoded argument of each timer. */
export function decodeTimers(timers: Map<string, Uint8Array>): [name: string, timer: Timer][] {
  return [...timers].map(([field, bytes]) => [field.slice(PREFIX.length), decodeValue(bytes, 'timer') as Timer])
}

/** Returns when the next timer in a stored state is due, in milliseconds since 1970, or undefined if there is none. */
export function nextTimer(fields: Iterable<[string, Uint8Array]>): number | undefined {
  let next: number | undefined
  for (const [name, bytes] of fields) {
    if (!isTimer(name)) continue
    const { due } = decodeValue(bytes, 'timer') as Timer
    if (next === undefined || due < next) next = due
  }
  return next
}
