import { AsyncLocalStorage } from 'node:async_hooks'
import type { TraceHeaders } from './trace.ts'

/** The most turns that one chain of calls may pass through. */
export const MAX_CHAIN = 64

/** The context that the current turn passes on to the calls that it makes. */
export interface TurnScope {
  /** `name/key` of the actor whose turn it is. */
  actor: string
  /** The epoch of a fenced actor, or 0 for a soft actor. */
  epoch: number
  /** The turns of this chain, from the outermost to this one. It is empty in an actor's `run` loop. */
  chain: readonly string[]
  /** The `performance.now()` value at which this turn times out. */
  deadline: number
  trace: TraceHeaders | undefined
  /** Set when the turn is over. Timers, listeners and processes that it left behind then no longer belong to any turn. */
  ended: boolean
  calls?: NestedCalls
}

/** The calls that a turn has made to other actors. */
export interface NestedCalls {
  count: number
}

const storage = new AsyncLocalStorage<TurnScope>()

/** Returns the turn that the calling code belongs to. */
export function currentTurn(): TurnScope | undefined {
  const scope = storage.getStore()
  return scope?.ended === false ? scope : undefined
}

export function inTurn<T>(scope: TurnScope, run: () => T): T {
  return storage.run(scope, run)
}

/** Runs a function outside of any turn, even if a turn triggered it. */
export function outsideTurns<T>(run: () => T): T {
  return storage.exit(run)
}
