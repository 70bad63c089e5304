import { setMaxListeners } from 'node:events'
import { toWireError } from '../../common/index.ts'
import type { Callable, ListWorkers, MapWorker } from '../calls/index.ts'
import { MapInput } from '../calls/map-input.ts'
import { checkMap } from '../calls/map-options.ts'
import { MapWorkers } from '../calls/map-workers.ts'
import { type Retries, retriesOf } from '../calls/retries.ts'
import { PYTHON_CALL } from '../calls/wire.ts'
import { BATCH_MS } from './behaviour.ts'
import { type Parts, sizeOfParts } from './frames.ts'
import { type Attempts, type CodeName, delayAfter, isFailure, type Outcome, type Reply } from './messages.ts'

/** Short inputs travel together, in batches that take about this long. */
const TARGET_BATCH_MS = 10
const MAX_BATCH_INPUTS = 256
const MAX_BATCH_BYTES = 2 ** 20
/** While one input is slow, the others may run this many times the concurrency ahead of it. */
const LOOKAHEAD = 4
/** The program sends no further input while the unfinished ones have this size. */
const MAX_HELD_BYTES = 2 ** 30
/** The worker's node ends a late input itself, so that the others of its batch keep their results. Its turn has this much longer. */
const DEADLINE_MARGIN_MS = BATCH_MS + 30_000

export interface Code {
  name: CodeName
  pickle: Uint8Array
}

export interface PythonMapOptions {
  concurrency?: number
  idempotent?: boolean
  retries?: number
  /** In milliseconds. */
  deadline: number
  ordered: boolean
  settled: boolean
}

/** What a map tells its program. */
export interface News {
  outcomes: { index: number; outcome: Outcome }[]
  /** The program may go on sending while its inputs so far are below both totals. */
  limit: number
  byteLimit: number
  progress: { succeeded: number; failed: number; running: number }
}

export interface PythonMapInit {
  id: string
  actor: string
  options: PythonMapOptions
  callable: Callable
  listWorkers: ListWorkers
  signal: AbortSignal
  /** Makes a call with a request for these inputs. */
  request(code: Code, inputs: Parts[], call: (request: unknown) => Promise<Reply>): Promise<Reply>
  tell(news: News): void
}

interface Input extends Attempts {
  index: number
  parts: Parts
  bytes: number
  code: Code
}

/**
 * Runs the inputs that a program sends for one map, one executor or one `remote` call.
 *
 * `MapInput` takes each batch through queues, refusals and lost nodes. The worker then reports on each input, and an input that it has not
 * begun or that must be repeated returns to this map's queue.
 */
export class PythonMap {
  readonly #init: PythonMapInit
  readonly #workers: MapWorkers
  readonly #retries: Retries
  readonly #failed = Promise.withResolvers<never>()
  readonly #progress = { succeeded: 0, failed: 0, running: 0 }
  /** The outcomes that wait for those of earlier inputs, by their place among the results. */
  readonly #outcomes = new Map<number, News['outcomes'][number]>()
  #queue: Input[] = []
  #received = 0
  #told = 0
  #finishedBytes = 0
  #batchSize = 1
  /** Unless the map is settled, no input after this one is begun. */
  #firstFailure = Infinity

  /** @throws InvalidParametersError */
  constructor(init: PythonMapInit) {
    const { actor, listWorkers, options, signal } = init
    checkMap([], options)
    this.#init = init
    this.#retries = retriesOf(options)
    setMaxListeners(0, signal)
    this.#workers = new MapWorkers(actor, listWorkers, options.concurrency, signal)
  }

  add(inputs: Parts[], code: Code): void {
    for (const parts of inputs)
      this.#queue.push({ index: this.#received++, parts, bytes: sizeOfParts(parts), code, failures: 0, losses: 0 })
    this.#workers.changed()
  }

  /** Rejects once the map is cancelled or cannot continue. */
  run(): Promise<never> {
    return Promise.race([this.#dispatch(), this.#failed.promise])
  }

  async #dispatch(): Promise<never> {
    const workers = this.#workers
    for (let concurrency = 1; ;) {
      while (this.#queue.length === 0) await workers.nextChange()
      const worker = await workers.acquire()
      const batch = this.#takeBatch()
      if (batch.length === 0) workers.release(worker)
      else this.#send(batch, worker).catch(this.#failed.reject)
      if (concurrency !== workers.concurrency) this.#tell()
      concurrency = workers.concurrency
    }
  }

  #takeBatch(): Input[] {
    const queue = this.#queue
    let count = 0
    for (let bytes = 0; count < Math.min(queue.length, this.#batchSize); count++) {
      bytes += queue[count]!.bytes
      if (count > 0 && (bytes > MAX_BATCH_BYTES || queue[count]!.code !== queue[0]!.code)) break
    }
    return queue.splice(0, count).filter(({ index }) => index < this.#firstFailure)
  }

  async #send(batch: Input[], worker: MapWorker): Promise<void> {
    const { id, actor, options, callable, signal, request } = this.#init
    const context = {
      id,
      actor,
      method: 'call',
      // A map of users' methods refuses the reserved name.
      callable: { call: (to, _, argument, how) => callable.call(to, PYTHON_CALL, argument, how) } as Callable,
      options: { deadline: options.deadline + DEADLINE_MARGIN_MS },
      retries: this.#retries,
      workers: this.#workers,
      signal
    }
    this.#progress.running += batch.length
    let isLost = false
    const inputs = batch.map(({ parts }) => parts)
    const { outcomes, ms } = await request(batch[0]!.code, inputs, async argument => {
      const sent = await new MapInput(context, argument, 0).settle(worker)
      if (sent.status === 'fulfilled') return sent.value as Reply
      isLost = true
      const error = { ...toWireError(sent.reason), message: sent.reason.message.replace(' (input 0 of the map)', '') }
      return { outcomes: batch.map(() => ({ error })), ms: Infinity, printed: [] }
    })
    this.#progress.running -= batch.length
    this.#resizeBatches(batch, outcomes, ms)
    for (const [i, outcome] of outcomes.entries()) {
      const input = batch[i]!
      const delay = isFailure(outcome) && !isLost ? delayAfter(outcome, this.#retries, input) : undefined
      if (delay === undefined) this.#finish(input, outcome)
      else setTimeout(() => this.#requeue([input]), delay).unref()
    }
    this.#requeue(batch.slice(outcomes.length))
    this.#tell()
  }

  /** The size also decides how far the map runs ahead of its program, so large values shrink it even if they are quick. */
  #resizeBatches(batch: Input[], outcomes: Outcome[], ms: number): void {
    const bytes = outcomes.reduce((sum, outcome, i) => sum + batch[i]!.bytes + (isFailure(outcome) ? 0 : sizeOfParts(outcome)), 0)
    const fitting = Math.floor(outcomes.length * Math.min(TARGET_BATCH_MS / ms, MAX_BATCH_BYTES / bytes))
    this.#batchSize = Math.max(1, Math.min(MAX_BATCH_INPUTS, 2 * this.#batchSize, fitting))
  }

  #requeue(inputs: Input[]): void {
    if (inputs.length > 0) this.#queue = [...inputs, ...this.#queue]
    this.#workers.changed()
  }

  #finish({ index, bytes }: Input, outcome: Outcome): void {
    const { ordered, settled } = this.#init.options
    const progress = this.#progress
    this.#outcomes.set(ordered ? index : progress.succeeded + progress.failed, { index, outcome })
    this.#finishedBytes += bytes
    progress[isFailure(outcome) ? 'failed' : 'succeeded']++
    if (isFailure(outcome) && !settled) this.#firstFailure = Math.min(this.#firstFailure, index)
  }

  #tell(): void {
    const outcomes: News['outcomes'] = []
    for (; this.#outcomes.has(this.#told); this.#outcomes.delete(this.#told++)) outcomes.push(this.#outcomes.get(this.#told)!)
    const window = (this.#init.options.ordered ? LOOKAHEAD : 2) * this.#workers.concurrency * this.#batchSize
    this.#init.tell({ outcomes, limit: this.#told + window, byteLimit: this.#finishedBytes + MAX_HELD_BYTES, progress: this.#progress })
  }
}
