import { setTimeout as sleep } from 'node:timers/promises'
import { DeadlineError, OutcomeUnknownError } from '../../common/index.ts'
import { verdictOf } from '../map/ticket.ts'
import { remaining } from './build-call.ts'
import { type Execution, executionOf, MAX_DEADLINE_MS, usedFractionOf } from './execution.ts'
import { type Callable, callMethod } from './handle.ts'
import type { MapOptions, MapOutcome } from './map-options.ts'
import type { MapWorker, MapWorkers } from './map-workers.ts'
import { AFTER_LOSS, isLoss, type Retries, retryDelay, wasNotExecuted } from './retries.ts'
import { currentTurn } from './scope.ts'

const DEFAULT_DEADLINE_MS = 600_000
/** An input waits this long in a node's queue before it tries another node. The time doubles, because it is sent again each time. */
const FIRST_WAIT_MS = 1000
const MAX_WAIT_MS = 16_000
/** A call may take this much longer than its handler, for the transfers, the queue and `create`. */
const CALL_OVERHEAD_MS = 600_000
/** An input fails if its map gets no answer while it waits for this long, or for twice its deadline if that is longer. */
const PATIENCE_MS = { whileBusy: 600_000, whileStuck: 30_000 }

/** What the inputs of one map share. */
export interface MapContext {
  id: string
  callable: Callable
  actor: string
  method: string
  options: MapOptions
  retries: Retries
  workers: MapWorkers
  signal: AbortSignal
}

/** Sends one input of a map until it has an outcome. */
export class MapInput {
  readonly #map: MapContext
  readonly #argument: unknown
  readonly #index: number
  #isIsolated = false
  #waitMs = FIRST_WAIT_MS
  #losses = 0
  #failures = 0
  /** The time that it has waited in queues since the map had `answers`. A clock would also count the time that this program blocks. */
  #wait = { answers: 0, ms: 0 }

  constructor(map: MapContext, argument: unknown, index: number) {
    this.#map = map
    this.#argument = argument
    this.#index = index
  }

  /** @throws if the whole map cannot continue */
  async settle(first: MapWorker): Promise<MapOutcome<unknown>> {
    const { workers, signal, options } = this.#map
    const execution = executionOf(options.deadline ?? DEFAULT_DEADLINE_MS)
    for (let worker = first; ; worker = await workers.acquire()) {
      const deadline = remaining(execution.ms, currentTurn())
      const sentAt = performance.now()
      try {
        const value = await this.#send(worker, execution)
        workers.release(worker)
        return { index: this.#index, status: 'fulfilled', value }
      } catch (cause) {
        signal.throwIfAborted()
        const error = cause as Error
        if (verdictOf(error).mapQueue === 'busy') {
          workers.avoid(worker)
          const late = this.#countWait(error, execution)
          if (late === undefined) continue
          return this.#rejected(late)
        }
        if (wasNotExecuted(error, this.#map.actor)) {
          workers.rest(worker, error)
          continue
        }
        const delay = this.#delayAfter(error, worker, usedFractionOf(error, (performance.now() - sentAt) / deadline))
        if (delay === undefined || !(deadline > 0) || remaining(Infinity, currentTurn()) <= delay) return this.#rejected(error)
        await sleep(delay, undefined, { signal })
      }
    }
  }

  #send({ key, isolatedKey = key, node }: MapWorker, execution: Execution): Promise<unknown> {
    const { id, callable, actor, method, options, workers, signal } = this.#map
    const isIsolated = this.#isIsolated
    const map = { id, version: workers.version, isIsolated, waitMs: this.#waitMs }
    const to = { actor, key: isIsolated ? isolatedKey : key, node, map, execution }
    const deadline = execution.ms && Math.min(MAX_DEADLINE_MS, execution.ms + CALL_OVERHEAD_MS)
    return callMethod(callable, to, method, this.#argument, { deadline, trace: options.trace, signal })
  }

  /** Notes that a node has given the input back. Returns an error if it has waited for too long. */
  #countWait(busy: Error, execution: Execution): Error | undefined {
    const { workers, actor, method } = this.#map
    const { isStuck } = verdictOf(busy)
    if (this.#wait.answers !== workers.answers) this.#wait = { answers: workers.answers, ms: 0 }
    this.#wait.ms += this.#waitMs
    this.#waitMs = Math.min(MAX_WAIT_MS, 2 * this.#waitMs)
    const patienceMs = Math.max(2 * execution.ms, isStuck ? PATIENCE_MS.whileStuck : PATIENCE_MS.whileBusy)
    if (this.#wait.ms < patienceMs) return undefined
    return new DeadlineError(`no worker has taken a call of ${actor}.${method} for ${patienceMs / 1000} s: ${busy.message}`)
  }

  /** Releases the worker of a failed execution. Returns the milliseconds until the next one, or undefined if the error is final. */
  #delayAfter(error: Error, worker: MapWorker, usedFraction: number): number | undefined {
    const { workers, retries } = this.#map
    const isLost = isLoss(error, usedFraction)
    const verdict = verdictOf(error).mapQueue
    const isNodeSuspect = error instanceof OutcomeUnknownError && verdict === undefined
    // The map must learn of a final error before this worker can take another input.
    setImmediate(() => (isNodeSuspect ? workers.avoid(worker) : workers.release(worker)))
    if (!isLost) return retryDelay(retries.policy, this.#failures++)
    if (!retries.idempotent) return undefined
    if (verdict === 'crashed-together' && !this.#isIsolated) {
      this.#isIsolated = true
      return 0
    }
    const delay = retryDelay(AFTER_LOSS, this.#losses++)
    if (delay === undefined) return retryDelay(retries.policy, this.#failures++)
    return verdict === undefined ? delay : 0
  }

  #rejected(error: Error): MapOutcome<never> {
    const index = this.#index
    const { mapQueue, hadNeighbours = true } = verdictOf(error)
    const isDoubtful = mapQueue === 'crashed-together' && hadNeighbours
    const doubt = isDoubtful ? '; another input in that process may be the cause, which idempotent: true would find' : ''
    // A new error has no verdict, which an outer map would take for that of its own input.
    const reason = mapQueue === undefined ? copyOf(error) : new OutcomeUnknownError(error.message + doubt)
    return { index, status: 'rejected', reason: Object.assign(reason, { index, message: `${reason.message} (input ${index} of the map)` }) }
  }
}

/** Several inputs can fail with one object, for example when a connection closes. */
function copyOf(error: Error): Error {
  const copy = Object.setPrototypeOf(new Error(), Object.getPrototypeOf(error))
  return Object.assign(Object.defineProperties(copy, Object.getOwnPropertyDescriptors(error)), { stack: error.stack })
}
