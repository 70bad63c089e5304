import { setTimeout as sleep } from 'node:timers/promises'
import { DeadlineError, OutcomeUnknownError } from '../../common/index.ts'
import { VIEW_ACTOR } from '../devices/view.ts'
import { verdictOf } from '../map/ticket.ts'
import { remaining } from './build-call.ts'
import { type Callable, callMethod } from './handle.ts'
import type { MapOptions, MapOutcome } from './map-options.ts'
import type { MapWorker, MapWorkers } from './map-workers.ts'
import { AFTER_LOSS, isLoss, type Retries, retryDelay, wasNotExecuted } from './retries.ts'
import { currentTurn } from './scope.ts'

const DEFAULT_DEADLINE_MS = 600_000
/** An input waits this long in a node's queue before it tries another node. The time doubles, because it is sent again each time. */
const FIRST_WAIT_MS = 1000
const MAX_WAIT_MS = 16_000
/** The wait counts toward the deadline, so it may take only this much of it. */
const MAX_WAIT_FRACTION = 0.1
const PROBE_TIMEOUT_MS = 3000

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
  #waitingSince = performance.now()

  constructor(map: MapContext, argument: unknown, index: number) {
    this.#map = map
    this.#argument = argument
    this.#index = index
  }

  /** @throws if the whole map cannot continue */
  async settle(first: MapWorker): Promise<MapOutcome<unknown>> {
    const { workers, signal, options } = this.#map
    for (let worker = first; ; worker = await workers.acquire()) {
      const deadline = remaining(options.deadline ?? DEFAULT_DEADLINE_MS, currentTurn())
      const sentAt = performance.now()
      try {
        const value = await this.#send(worker, deadline)
        workers.release(worker)
        return { index: this.#index, status: 'fulfilled', value }
      } catch (cause) {
        signal.throwIfAborted()
        const error = cause as Error
        if (verdictOf(error) === 'busy') {
          workers.avoid(worker)
          this.#waitMs = Math.min(MAX_WAIT_MS, 2 * this.#waitMs)
          if (performance.now() - Math.max(this.#waitingSince, workers.lastAnswerAt) < deadline) continue
          return this.#rejected(new DeadlineError(`no worker has taken the call within ${deadline} ms: ${error.message}`))
        }
        if (wasNotExecuted(error, this.#map.actor)) {
          workers.rest(worker, error)
          continue
        }
        const delay = await this.#delayAfter(error, worker, (performance.now() - sentAt) / deadline)
        if (delay === undefined || !(deadline > 0) || remaining(Infinity, currentTurn()) <= delay) return this.#rejected(error)
        await sleep(delay, undefined, { signal })
        this.#waitingSince = performance.now()
      }
    }
  }

  #send({ key, isolatedKey = key, node }: MapWorker, deadline: number): Promise<unknown> {
    const { id, callable, actor, method, options, workers, signal } = this.#map
    const isIsolated = this.#isIsolated
    const waitMs = Math.max(0, Math.ceil(Math.min(this.#waitMs, deadline * MAX_WAIT_FRACTION)))
    const to = { actor, key: isIsolated ? isolatedKey : key, node, map: { id, version: workers.version, isIsolated, waitMs } }
    return callMethod(callable, to, method, this.#argument, { deadline, trace: options.trace, signal })
  }

  /** Releases the worker of a failed execution. Returns the milliseconds until the next one, or undefined if the error is final. */
  async #delayAfter(error: Error, worker: MapWorker, usedFraction: number): Promise<number | undefined> {
    const { workers, retries } = this.#map
    const isLost = isLoss(error, usedFraction)
    const isSilent = !isLost && retries.idempotent && error instanceof DeadlineError && (await this.#isSilent(worker))
    const verdict = verdictOf(error)
    const isNodeSuspect = isSilent || (error instanceof OutcomeUnknownError && verdict === undefined)
    // The map must learn of a final error before this worker can take another input.
    setImmediate(() => (isNodeSuspect ? workers.avoid(worker) : workers.release(worker)))
    if (!isLost && !isSilent) return retryDelay(retries.policy, this.#failures++)
    if (!retries.idempotent) return undefined
    if (verdict === 'crashed-together' && !this.#isIsolated) {
      this.#isIsolated = true
      return 0
    }
    const delay = retryDelay(AFTER_LOSS, this.#losses++)
    if (delay === undefined) return retryDelay(retries.policy, this.#failures++)
    return verdict === undefined ? delay : 0
  }

  /** A short deadline passes before the mesh notices that a node has lost its power. */
  async #isSilent({ node }: MapWorker): Promise<boolean> {
    if (node === undefined) return false
    const { callable, signal } = this.#map
    const answer = callable.call({ actor: VIEW_ACTOR, key: 'view', node }, 'read', {}, { deadline: PROBE_TIMEOUT_MS, signal })
    return await answer.then(
      () => false,
      () => true
    )
  }

  #rejected(error: Error): MapOutcome<never> {
    const [index, verdict] = [this.#index, verdictOf(error)]
    const doubt = '; another input in that process may be the cause, which idempotent: true would find'
    // A new error has no verdict, which an outer map would take for that of its own input.
    const reason =
      verdict === undefined ? copyOf(error) : new OutcomeUnknownError(error.message + (verdict === 'crashed-together' ? doubt : ''))
    return { index, status: 'rejected', reason: Object.assign(reason, { index, message: `${reason.message} (input ${index} of the map)` }) }
  }
}

/** Several inputs can fail with one object, for example when a connection closes. */
function copyOf(error: Error): Error {
  const copy = Object.setPrototypeOf(new Error(), Object.getPrototypeOf(error))
  return Object.assign(Object.defineProperties(copy, Object.getOwnPropertyDescriptors(error)), { stack: error.stack })
}
