import { availableParallelism } from 'node:os'
import { isArray } from '../encodings/array.ts'
import type { Columns, Value } from '../formats/types.ts'
import type { BatchEncoder, EncodedBatch } from '../records/batch-encoder.ts'
import type { Preprocessing, Tensor, TrainingPass } from '../types.ts'
import { ThreadClient } from './thread-client.ts'

const MAX_WORKERS = 16
/** The pool grows at most this often, so that a new worker has started before its effect is judged. */
const GROW_INTERVAL_MS = 500
/** The pool grows only if it was encoding for this share of the time. Otherwise the trainer is waiting for the storage. */
const BUSY_SHARE = 0.7

/**
 * Encodes each batch on several threads. Unless their number is fixed, it starts with none and adds one whenever the trainer waits for data
 * while encoding is the bottleneck. The results do not depend on the number of threads. All tensors must have a fixed shape.
 */
export class DecodePool implements BatchEncoder {
  readonly #local: BatchEncoder
  readonly #preprocessing: Preprocessing
  readonly #module: URL
  readonly #limit: number
  readonly #started: ThreadClient[] = []
  readonly #ready: ThreadClient[] = []
  #failure: unknown
  #active = 0
  #busyMs = 0
  #busySince = 0
  #judgedAt = performance.now()

  /** @param workers - the fixed number of threads, where 0 means that the calling thread does the work */
  constructor(local: BatchEncoder, preprocessing: Preprocessing, module: URL, workers?: number) {
    this.#local = local
    this.#preprocessing = preprocessing
    this.#module = module
    // One worker would be no faster than the calling thread, so a small machine gets none.
    const available = Math.min(MAX_WORKERS, Math.floor(availableParallelism() / 2))
    this.#limit = workers ?? (available < 2 ? 0 : available)
    for (let i = 0; i < (workers ?? 0); i++) this.#addWorker()
  }

  /** Reports that the trainer had to wait for a batch. */
  starved(): void {
    const now = performance.now()
    if (now - this.#judgedAt < GROW_INTERVAL_MS) return
    const busy = this.#busyMs + (this.#active > 0 ? now - this.#busySince : 0)
    if (busy > BUSY_SHARE * (now - this.#judgedAt) && this.#started.length < this.#limit) this.#addWorker()
    this.#busyMs = 0
    this.#busySince = now
    this.#judgedAt = now
  }

  async encode(columns: Columns, ids: Uint32Array, training?: TrainingPass): Promise<EncodedBatch> {
    if (this.#failure !== undefined) throw this.#failure
    if (this.#active++ === 0) this.#busySince = performance.now()
    try {
      const workers = this.#ready.toSorted((a, b) => a.pending - b.pending).slice(0, ids.length)
      if (workers.length === 0) return await this.#local.encode(columns, ids, training)
      const edge = (i: number) => Math.floor((i * ids.length) / workers.length)
      const parts = workers.map((worker, i) => {
        const transfer: ArrayBuffer[] = []
        const part = copyRecords(columns, edge(i), edge(i + 1), transfer)
        return worker.call('encode', { columns: part, ids: ids.slice(edge(i), edge(i + 1)), training }, { transfer })
      })
      return joinBatches(await Promise.all(parts), edge)
    } finally {
      if (--this.#active === 0) this.#busyMs += performance.now() - this.#busySince
    }
  }

  async close(): Promise<void> {
    await Promise.all(this.#started.map(worker => worker.close()))
  }

  #addWorker(): void {
    const worker = new ThreadClient(this.#module)
    this.#started.push(worker)
    worker.call('prepare', this.#preprocessing).then(
      () => this.#ready.push(worker),
      error => {
        this.#failure ??= error
      }
    )
  }
}

/** Copies records [start, end). Their values are often views of a whole block, all of which posting them would copy. */
function copyRecords(columns: Columns, start: number, end: number, transfer: ArrayBuffer[]): Columns {
  const copy = (value: Value): Value => {
    if (typeof value !== 'object' || value === null) return value
    const data = isArray(value) ? value.data : value
    // The `slice` method of a Buffer does not copy.
    const own = data instanceof Uint8Array ? new Uint8Array(data) : data.slice()
    transfer.push(own.buffer)
    return isArray(value) ? { data: own, shape: value.shape } : (own as Uint8Array)
  }
  return Object.fromEntries(
    Object.entries(columns).map(([name, values]) => [name, Array.from({ length: end - start }, (_, i) => copy(values[start + i]!))])
  )
}

function joinBatches(parts: EncodedBatch[], firstIndex: (part: number) => number): EncodedBatch {
  if (parts.length === 1) return parts[0]!
  const inputs = Object.keys(parts[0]!.inputs).map(name => [name, concatenate(parts.map(part => part.inputs[name]!))])
  return {
    inputs: Object.fromEntries(inputs),
    labels: concatenate(parts.map(part => part.labels)),
    bad: parts.flatMap((part, i) => part.bad.map(({ index, reason }) => ({ index: firstIndex(i) + index, reason })))
  }
}

function concatenate(tensors: Tensor[]): Tensor {
  const [first] = tensors as [Tensor]
  const length = tensors.reduce((sum, tensor) => sum + tensor.data.length, 0)
  const data = first.data instanceof Float32Array ? new Float32Array(length) : new Int32Array(length)
  let offset = 0
  for (const tensor of tensors) {
    data.set(tensor.data, offset)
    offset += tensor.data.length
  }
  return { data, shape: [tensors.reduce((sum, tensor) => sum + tensor.shape[0]!, 0), ...first.shape.slice(1)] }
}
