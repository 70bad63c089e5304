import { setTimeout as sleep } from 'node:timers/promises'
import type { Handle } from '../../actors/index.ts'
import { scaledByLoad } from '../../mesh/index.ts'
import type { CoordinatorCalls, HeartbeatReply } from '../actors.ts'
import type { Heartbeat } from '../records.ts'

const INTERVAL_MS = 500
/** Heartbeats are more frequent while a worker waits for the job to start or for a new generation, which the reply delivers. */
const WAITING_INTERVAL_MS = 100
/** An overloaded machine sends fewer heartbeats, but still enough for a coordinator on an idle one. */
const MAX_INTERVAL_MS = 2000
const TIMEOUT_MS = 2000

/** Returns the time between two heartbeats. The waiting workers of a large job together send no more than one per millisecond. */
export function heartbeatIntervalMs(isWaiting: boolean, workers: number): number {
  return isWaiting ? Math.min(INTERVAL_MS, Math.max(WAITING_INTERVAL_MS, workers)) : INTERVAL_MS
}

/** What {@link Heartbeats} needs from a worker. */
export interface HeartbeatSource {
  isWaiting(): boolean
  heartbeat(): Omit<Heartbeat, 'version'>
  /** Receives each reply, completed with what the coordinator has omitted. `update` is the reply as it was sent. */
  onReply?(reply: HeartbeatReply, update: HeartbeatReply): void
  /** The next heartbeat replaces one that fails, so this is only for the log. */
  onError?(error: Error): void
}

/** Sends a worker's heartbeats to the coordinator of its job. */
export class Heartbeats {
  readonly #coordinator: Handle<CoordinatorCalls>
  readonly #source: HeartbeatSource
  /** The coordinator's latest description of a job that has no generations. A reply omits what has not changed since `version`. */
  lastReply: HeartbeatReply = {}
  #pause = new AbortController()
  #workers = 0

  constructor(coordinator: Handle<CoordinatorCalls>, source: HeartbeatSource) {
    this.#coordinator = coordinator
    this.#source = source
  }

  /** Sends heartbeats until `signal` is aborted, or else until the process exits. */
  async run(signal?: AbortSignal): Promise<void> {
    while (!signal?.aborted) {
      if (this.#pause.signal.aborted) this.#pause = new AbortController()
      await this.send()
      const ms = Math.min(MAX_INTERVAL_MS, scaledByLoad(heartbeatIntervalMs(this.#source.isWaiting(), this.#workers)))
      // The only error is the abort of `sendSoon`.
      await sleep(ms, undefined, { signal: this.#pause.signal }).catch(() => {})
    }
  }

  /** Skips the pause before the next heartbeat. */
  sendSoon(): void {
    this.#pause.abort()
  }

  async send(): Promise<void> {
    const { version } = this.lastReply
    try {
      const heartbeat = { ...this.#source.heartbeat(), ...(version !== undefined && { version }) }
      // An idempotent call goes to the next coordinator as soon as this one is declared dead.
      const update = await this.#coordinator.call('enrol', heartbeat, { deadline: scaledByLoad(TIMEOUT_MS), idempotent: true })
      this.#workers = update.workers ?? 0
      const reply = update.version === this.lastReply.version ? { ...this.lastReply, ...update } : update
      if (reply.version !== undefined) this.lastReply = reply
      this.#source.onReply?.(reply, update)
    } catch (error) {
      this.#source.onError?.(error as Error)
    }
  }
}
