import { DeadlineError, OverloadedError } from '../../../common/index.ts'
import { decodeValue, encodeValue } from '../values.ts'
import type { KeptState, Patch } from './kept-state.ts'

/** Timers of one actor. */
const MAX_TIMERS = 256
/** Longest wait that the platform's timers take, ms. */
const MAX_WAIT = 2 ** 31 - 1
/** Fields of a kept state whose names begin so are timers. */
const PREFIX = 't'

/** A turn that did not begin is asked for again after so long, ms; one that failed after twice as long each time, up to the second. */
const RETRY = 1000
const LONGEST_RETRY = 600_000

export interface Timer {
  /** Milliseconds since 1970. */
  due: number
  method: string
  argument: Uint8Array
}

/** One that is set anew, or without `timer` is there no more. */
export interface TimerChange {
  name: string
  timer?: Timer | undefined
}

interface Armed extends Timer {
  /** When its turn is asked for, milliseconds since 1970; never, while it waits for the turn that it was given. */
  next: number
  /** Turns of it that failed one after the other. */
  failures: number
}

/** What becomes of the turn that a timer is given. */
export interface TimerTurn {
  began(): void
  /** Its handler has ended, well or with an error, and what it changed is not kept yet. */
  ended(error?: Error): void
}

export interface TimersInit {
  /** Takes a turn of the actor's own; rejects when it could not be taken, its handler failed, or nobody waits for that any more. */
  take(method: string, argument: unknown, turn: TimerTurn): Promise<unknown>
  /** @param retryMs - the delay until the timer fires again; undefined if its handler is still running */
  failed(name: string, error: Error, retryMs: number | undefined): void
}

/**
 * The timers of one activation, kept among the fields of its state. One is gone only with what its own turn changed: should that fail or not
 * be kept, or the turn never come, it fires again, here or where the actor lives next.
 */
export class Timers {
  readonly #init: TimersInit
  readonly #timers = new Map<string, Armed>()
  readonly #changed = new Set<string>()
  /** Those whose turn has begun: its end takes them away. */
  readonly #running = new Set<Armed>()
  #wait: NodeJS.Timeout | undefined
  #closed = false

  constructor(init: TimersInit) {
    this.#init = init
  }

  begin(fields: Map<string, Uint8Array>): void {
    for (const [name, bytes] of fields) {
      const timer = decodeValue(bytes, 'timer') as Timer
      this.#timers.set(name.slice(PREFIX.length), { ...timer, next: timer.due, failures: 0 })
    }
    this.#arm()
  }

  /** @throws OverloadedError when there would be too many; nothing has changed then */
  change(changes: readonly TimerChange[]): void {
    const names = new Set([...this.#timers].flatMap(([name, timer]) => (this.#running.has(timer) ? [] : [name])))
    for (const { name, timer } of changes) {
      if (timer === undefined) names.delete(name)
      else names.add(name)
    }
    if (names.size > MAX_TIMERS) throw new OverloadedError(`an actor has at most ${MAX_TIMERS} timers`)
    for (const { name, timer } of changes) {
      if (timer === undefined) this.#timers.delete(name)
      else this.#timers.set(name, { ...timer, next: timer.due, failures: 0 })
      this.#changed.add(name)
    }
    this.#arm()
  }

  erase(): void {
    this.change([...this.#timers.keys()].map(name => ({ name })))
  }

  /** What changed, as fields of the kept state. */
  patch(): Omit<Patch, 'version'> | undefined {
    if (this.#changed.size === 0) return undefined
    const patch: Omit<Patch, 'version'> = { set: [], del: [] }
    for (const name of this.#changed) {
      const timer = this.#timers.get(name)
      if (timer === undefined) patch.del.push(PREFIX + name)
      else patch.set.push(kept(name, timer))
    }
    this.#changed.clear()
    return patch
  }

  close(): void {
    this.#closed = true
    clearTimeout(this.#wait)
    this.#timers.clear()
  }

  #arm(): void {
    clearTimeout(this.#wait)
    // A handler that its activation does not wait for may still set some.
    if (this.#closed) return
    const next = Math.min(...[...this.#timers.values()].map(t => t.next))
    if (!Number.isFinite(next)) return
    this.#wait = setTimeout(() => this.#due(), Math.min(MAX_WAIT, Math.max(0, next - Date.now())))
    this.#wait.unref()
  }

  #due(): void {
    const now = Date.now()
    for (const [name, timer] of this.#timers) if (timer.next <= now) this.#fire(name, timer)
    this.#arm()
  }

  #fire(name: string, timer: Armed): void {
    timer.next = Number.POSITIVE_INFINITY
    let begun = false
    const again = (delay: number) => {
      timer.next = Date.now() + delay
      if (this.#timers.get(name) === timer) this.#arm()
    }
    const turn: TimerTurn = {
      began: () => {
        begun = true
        this.#running.add(timer)
      },
      ended: error => {
        this.#running.delete(timer)
        if (error !== undefined) {
          const retryMs = Math.min(LONGEST_RETRY, RETRY * 2 ** timer.failures++)
          this.#init.failed(name, error, retryMs)
          again(retryMs)
          return
        }
        // Its handler may have set it anew.
        if (this.#timers.get(name) !== timer) return
        this.#timers.delete(name)
        this.#changed.add(name)
      }
    }
    // Once it has begun only its end tells what became of it, however late that is.
    this.#init.take(timer.method, decodeValue(timer.argument, 'argument of a timer'), turn).catch(error => {
      if (!begun) again(RETRY)
      else if (error instanceof DeadlineError && this.#running.has(timer)) this.#init.failed(name, error, undefined)
    })
  }
}

function kept(name: string, { due, method, argument }: Timer): [string, Uint8Array] {
  return [PREFIX + name, encodeValue({ due, method, argument }, 'timer')]
}

/** Whether a field of a kept state is a timer. */
export function isTimer(field: string): boolean {
  return field.startsWith(PREFIX)
}

/** Separates stored fields into the actor's state and its timers. Timers alone are no state: the actor's code sees a new actor. */
export function splitTimers(kept: KeptState | undefined): { state: KeptState | undefined; timers: Map<string, Uint8Array> } {
  const entries = [...(kept?.fields ?? [])]
  const fields = new Map(entries.filter(([name]) => !isTimer(name)))
  const state = kept === undefined || fields.size === 0 ? undefined : { version: kept.version, fields }
  return { state, timers: new Map(entries.filter(([name]) => isTimer(name))) }
}

/** Decodes the timers that {@link splitTimers} returns. `due` is in milliseconds since 1970. */
export function listTimers(timers: Map<string, Uint8Array>): { name: string; call: string; due: number }[] {
  return [...timers].map(([field, bytes]) => {
    const { method, due } = decodeValue(bytes, 'timer') as Timer
    return { name: field.slice(PREFIX.length), call: method, due }
  })
}

/** When the next timer of a kept state is due, milliseconds since 1970; undefined when it has none. */
export function nextTimer(fields: Iterable<[string, Uint8Array]>): number | undefined {
  let next: number | undefined
  for (const [name, bytes] of fields) {
    if (!isTimer(name)) continue
    const { due } = decodeValue(bytes, 'timer') as Timer
    if (next === undefined || due < next) next = due
  }
  return next
}
