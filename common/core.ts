import type { Rng } from './random.ts'

/** A protocol core's only sources of time and randomness. */
export interface Env {
  /** This node's monotonic time in milliseconds. */
  now: number
  random: Rng
}

/** Requests a `timer` event with the same id at `now + delay`. Setting an id again replaces its timer. */
export interface SetTimer {
  type: 'setTimer'
  id: string
  /** Milliseconds from now. */
  delay: number
}

export interface CancelTimer {
  type: 'cancelTimer'
  id: string
}

/** Sends a message to a peer. Delivery is not guaranteed. */
export interface Send<M> {
  type: 'send'
  to: string
  message: M
}

/** Stores `value` durably under `key`. The core then receives a `persisted` event with the same id. */
export interface Persist<V> {
  type: 'persist'
  id: string
  key: string
  value: V
}

/** A timer that a core set has fired. */
export interface TimerEvent {
  type: 'timer'
  id: string
}

/**
 * A protocol core: a state machine without I/O. Only the core may change `state`, which it does in place. An executor performs the
 * effects in order and feeds their results back as events.
 */
export type Step<S, Event, Effect> = (state: S, event: Event, env: Env) => Effect[]
