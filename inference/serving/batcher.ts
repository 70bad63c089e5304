import { GradmeshError, InvalidParametersError, OverloadedError, TooLargeError, UnreachableError } from '../../common/index.ts'
import { byteLengthOf, joinRows, rowCountOf, sliceRows, type Tensors } from './tensors.ts'

/** One batch travels while the replica computes another. */
const BATCHES_PER_REPLICA = 2
/** In base64, this much fits into the argument of an actor call. */
const MAX_BATCH_BYTES = 2 * 2 ** 20
const MAX_WAITING_REQUESTS = 4096
const MAX_WAITING_BYTES = 256 * 2 ** 20
/** A replica gets no batches for this long after a call to it has failed. */
const RETRY_DELAY_MS = 1000
/** A request that has been in this many failed batches may be the reason why replicas crash. */
const MAX_ATTEMPTS = 8

/** Computes a batch on one replica. It must reject once `signal` is aborted. */
export type Compute = (inputs: Tensors, signal: AbortSignal) => Promise<Tensors>

export interface BatcherOptions {
  /** Requests are combined into batches of up to this many samples. */
  maxBatch: number
  /** How long a request may wait for a replica. */
  timeoutMs: number
}

interface Request extends PromiseWithResolvers<Tensors> {
  inputs: Tensors
  rows: number
  bytes: number
  /** Requests with the same key can share a batch. It is absent if the request must run alone. */
  key?: string
  expires: number
  attempts: number
}

interface Replica {
  compute: Compute
  removed: AbortController
  busy: number
  notBefore: number
}

/**
 * Combines requests into batches and spreads them over replicas. A request never waits for others to arrive: it leaves at once if a replica
 * is free, and otherwise with all requests that have accumulated by then. Inference has no side effects, so a batch whose replica fails is
 * simply sent to another one.
 */
export class Batcher {
  readonly #options: BatcherOptions
  readonly #replicas = new Map<string, Replica>()
  readonly #timer = setInterval(() => this.#tick(), RETRY_DELAY_MS / 4).unref()
  #queue: Request[] = []
  #scheduled = false
  readonly #waiting = { requests: 0, bytes: 0 }
  #closed: Error | undefined

  constructor(options: BatcherOptions) {
    this.#options = options
  }

  /** The number of replicas that are believed to work. */
  get available(): number {
    return [...this.#replicas.values()].filter(replica => replica.notBefore <= performance.now()).length
  }

  /** Replaces the set of replicas. The batches of those that are missing from it are sent to the others. */
  setReplicas(replicas: Map<string, Compute>): void {
    for (const [id, { removed }] of this.#replicas) {
      if (replicas.has(id)) continue
      this.#replicas.delete(id)
      removed.abort()
    }
    for (const [id, compute] of replicas) {
      if (!this.#replicas.has(id)) this.#replicas.set(id, { compute, removed: new AbortController(), busy: 0, notBefore: 0 })
    }
    this.#schedule()
  }

  /**
   * Computes the model's outputs for one request.
   *
   * @throws OverloadedError if too many requests are waiting, UnreachableError if no replica answers in time, or the model's error
   */
  async run(inputs: Tensors): Promise<Tensors> {
    const bytes = byteLengthOf(inputs)
    const waiting = this.#waiting
    if (waiting.requests >= MAX_WAITING_REQUESTS || waiting.bytes + bytes > MAX_WAITING_BYTES) {
      throw new OverloadedError(`${waiting.requests} requests are already waiting; try again later, or serve more replicas`)
    }
    waiting.requests++
    waiting.bytes += bytes
    try {
      return await this.#runInParts(inputs, performance.now() + this.#options.timeoutMs)
    } finally {
      waiting.requests--
      waiting.bytes -= bytes
    }
  }

  /** Rejects all current and later requests with `reason`. */
  close(reason: Error): void {
    this.#closed ??= reason
    clearInterval(this.#timer)
    this.setReplicas(new Map())
    for (const request of this.#queue.splice(0)) request.reject(this.#closed)
  }

  /** Halves a request until its inputs and its outputs fit into a call. */
  async #runInParts(inputs: Tensors, expires: number): Promise<Tensors> {
    const rows = rowCountOf(inputs)
    const bytes = byteLengthOf(inputs)
    try {
      if (this.#closed !== undefined) throw this.#closed
      if (bytes > MAX_BATCH_BYTES) throw new TooLargeError(`one sample has ${bytes} bytes, but the limit is ${MAX_BATCH_BYTES}`)
      const shapes = Object.entries(inputs).map(([name, { shape }]) => `${name}:${shape.slice(1)}`)
      const key = rows === undefined ? undefined : shapes.sort().join(' ')
      const request = { ...Promise.withResolvers<Tensors>(), inputs, rows: rows ?? 1, bytes, key, expires, attempts: 0 }
      this.#queue.push(request)
      this.#schedule()
      return await request.promise
    } catch (error) {
      if (!(error instanceof TooLargeError) || rows === undefined || rows === 1) throw error
      const half = Math.ceil(rows / 2)
      // The halves run one after the other, so that a sample that is too large is reported after few attempts.
      const first = await this.#runInParts(sliceRows(inputs, 0, half), expires)
      const second = await this.#runInParts(sliceRows(inputs, half, rows - half), performance.now() + this.#options.timeoutMs)
      if (rowCountOf(first) !== half) throw new TooLargeError("the request is too large, and the model's outputs have no batch axis")
      return joinRows([first, second])
    }
  }

  #tick(): void {
    const now = performance.now()
    const expired = this.#queue.filter(request => request.expires < now)
    this.#queue = this.#queue.filter(request => request.expires >= now)
    const message = `no replica took the request within ${this.#options.timeoutMs / 1000} s; check the job with mesh jobs`
    for (const request of expired) request.reject(new UnreachableError(message))
    this.#dispatch()
  }

  /** Dispatches after the event loop has read all requests that have already arrived. */
  #schedule(): void {
    if (this.#scheduled) return
    this.#scheduled = true
    setImmediate(() => {
      this.#scheduled = false
      this.#dispatch()
    })
  }

  #dispatch(): void {
    while (this.#queue.length > 0) {
      const now = performance.now()
      const free = [...this.#replicas.values()].filter(({ busy, notBefore }) => busy < BATCHES_PER_REPLICA && notBefore <= now)
      // Among equally busy replicas, one that has never failed is preferred.
      const [replica] = free.sort((a, b) => a.busy - b.busy || a.notBefore - b.notBefore)
      if (replica === undefined) return
      void this.#send(replica, this.#takeBatch())
    }
  }

  /** Removes the oldest request from the queue, and those that can share its batch. */
  #takeBatch(): Request[] {
    const first = this.#queue.shift()!
    const batch = [first]
    let { rows, bytes } = first
    if (first.key === undefined || rows >= this.#options.maxBatch) return batch
    this.#queue = this.#queue.filter(request => {
      if (request.key !== first.key || rows + request.rows > this.#options.maxBatch || bytes + request.bytes > MAX_BATCH_BYTES) return true
      batch.push(request)
      rows += request.rows
      bytes += request.bytes
      return false
    })
    return batch
  }

  async #send(replica: Replica, batch: Request[]): Promise<void> {
    replica.busy++
    try {
      const inputs = joinRows(batch.map(request => request.inputs))
      const outputs = await replica.compute(inputs, replica.removed.signal)
      if (batch.length === 1) return batch[0]!.resolve(outputs)
      if (rowCountOf(outputs) !== rowCountOf(inputs)) return this.#runAlone(batch)
      let start = 0
      for (const { rows, resolve } of batch) {
        resolve(sliceRows(outputs, start, rows))
        start += rows
      }
    } catch (error) {
      this.#failed(replica, batch, error as Error)
    } finally {
      replica.busy--
      this.#schedule()
    }
  }

  #failed(replica: Replica, batch: Request[], error: Error): void {
    if (error instanceof InvalidParametersError || error instanceof TooLargeError) {
      // One request's invalid values must not fail the requests that share its batch.
      if (batch.length === 1) batch[0]!.reject(error)
      else this.#runAlone(batch)
      return
    }
    replica.notBefore = performance.now() + RETRY_DELAY_MS
    for (const request of batch.toReversed()) {
      if (++request.attempts < MAX_ATTEMPTS) this.#requeue(request)
      else request.reject(new GradmeshError(`the request failed ${MAX_ATTEMPTS} times: ${error.message}`, { cause: error }))
    }
  }

  #runAlone(batch: Request[]): void {
    for (const request of batch.toReversed()) this.#requeue({ ...request, key: undefined })
  }

  #requeue(request: Request): void {
    if (this.#closed === undefined) this.#queue.unshift(request)
    else request.reject(this.#closed)
  }
}
