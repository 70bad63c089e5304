import { randomUUID } from 'node:crypto'
import { setMaxListeners } from 'node:events'
import { AbortedError } from '../../common/index.ts'
import { type MapContext, MapInput } from './map-input.ts'
import { checkMap, type MapOptions, type MapOutcome, type MapProgress } from './map-options.ts'
import { type ListWorkers, MapWorkers } from './map-workers.ts'
import { retriesOf } from './retries.ts'

/** While one input is slow, the others may run this many times the concurrency ahead of it. */
const LOOKAHEAD = 4

interface MapInit extends Pick<MapContext, 'callable' | 'actor' | 'method'> {
  options: MapOptions & { settled?: boolean }
  listWorkers: ListWorkers
}

type Inputs = Iterable<unknown> | AsyncIterable<unknown>
/** An error that ends the map, whatever its options. */
type Fatal = { status: 'fatal'; reason: unknown }

/** Implements `MapCalls`. */
export async function* mapCalls(init: MapInit, inputs: Inputs): AsyncGenerator<any> {
  const { signal } = init.options
  checkMap(inputs, init.options)
  const ended = new AbortController()
  try {
    yield* new Mapping(init, signal === undefined ? ended.signal : AbortSignal.any([ended.signal, signal])).results(inputs)
  } catch (error) {
    throw signal?.aborted ? new AbortedError(`the map of ${init.actor}.${init.method} was cancelled`) : error
  } finally {
    ended.abort()
  }
}

class Mapping {
  readonly #map: MapContext & MapInit
  /** The outcomes that have not been yielded, by their position among the results. */
  readonly #outcomes = new Map<number, MapOutcome<unknown> | Fatal>()
  readonly #progress: MapProgress = { succeeded: 0, failed: 0, running: 0, total: undefined }
  #started = 0
  #finished = 0
  #yielded = 0
  #hasFailed = false
  #hasStartedAll = false

  constructor(init: MapInit, signal: AbortSignal) {
    signal.throwIfAborted()
    setMaxListeners(0, signal)
    const retries = retriesOf(init.options)
    const workers = new MapWorkers(init.actor, init.listWorkers, init.options.concurrency, signal)
    this.#map = { ...init, id: randomUUID().slice(-12), retries, workers, signal }
  }

  async *results(inputs: Inputs): AsyncGenerator<unknown> {
    const { workers, signal, options } = this.#map
    if (Array.isArray(inputs)) this.#progress.total = inputs.length
    void this.#startAll(inputs)
    for (;;) {
      signal.throwIfAborted()
      const outcome = this.#outcomes.get(this.#yielded)
      if (outcome === undefined) {
        if (this.#hasStartedAll && this.#yielded === this.#started) return
        await workers.nextChange()
        continue
      }
      this.#outcomes.delete(this.#yielded++)
      workers.changed()
      if (options.settled && outcome.status !== 'fatal') yield outcome
      else if (outcome.status === 'fulfilled') yield outcome.value
      else throw outcome.reason
    }
  }

  /** Runs beside the reader, so that a slow source of inputs holds back no result. */
  async #startAll(inputs: Inputs): Promise<void> {
    const { workers } = this.#map
    try {
      for await (const input of inputs) {
        const worker = await workers.acquire()
        if (this.#hasFailed) return workers.release(worker)
        const index = this.#started++
        void this.#record(index, new MapInput(this.#map, input, index).settle(worker))
        while (this.#started - this.#yielded >= LOOKAHEAD * workers.concurrency) await workers.nextChange()
      }
      this.#progress.total = this.#started
    } catch (reason) {
      this.#outcomes.set(this.#started, { status: 'fatal', reason })
    } finally {
      this.#hasStartedAll = true
      workers.changed()
    }
  }

  async #record(index: number, settling: Promise<MapOutcome<unknown>>): Promise<void> {
    const { workers, options, signal } = this.#map
    const progress = this.#progress
    let outcome: MapOutcome<unknown> | Fatal
    progress.running++
    try {
      outcome = await settling
      progress.running--
      progress[outcome.status === 'fulfilled' ? 'succeeded' : 'failed']++
      if (!signal.aborted) options.onProgress?.({ ...progress })
    } catch (reason) {
      outcome = { status: 'fatal', reason }
    }
    if (outcome.status === 'fatal' || (outcome.status === 'rejected' && !options.settled)) this.#hasFailed = true
    this.#outcomes.set(options.ordered === false ? this.#finished++ : index, outcome)
    workers.changed()
  }
}
