import type { Tensor } from '../../datasets/index.ts'
import { add } from '../../native/index.ts'
import type { Batch, Engine, Outcome, StepOptions } from './engine.ts'

export interface AccumulateOptions extends StepOptions {
  /** The number of micro-batches. */
  pieces: number
  /** The array that the engine writes to. It ends up holding the sum over all micro-batches. */
  gradients: Float32Array
  /** Scratch space for the running sum, as long as `gradients`. It is not touched if the engine accumulates. */
  sums: Float32Array
  /** Aborts before the next micro-batch. */
  signal?: AbortSignal
}

/** Runs a batch as micro-batches, so that only the activations of one are in memory at a time, and sums their gradients in order. */
export async function accumulate(engine: Engine, batch: Batch, options: AccumulateOptions): Promise<Outcome> {
  const { pieces, gradients, sums, onReady, signal, ...step } = options
  const total: Outcome = { lossSum: 0, denominator: 0, correct: 0, computeMs: 0 }
  const run = async (piece: number, onReady?: (from: number) => void) => {
    const [start, end] = [piece, piece + 1].map(i => Math.floor((batch.count * i) / pieces))
    const own = engine.gradients.accumulates ? { microBatch: { index: piece, count: pieces } } : {}
    const outcome = await engine.forwardBackward(pickSamples(batch, end! - start!, start), { ...step, ...own, onReady })
    for (const key of ['lossSum', 'denominator', 'correct', 'computeMs'] as const) total[key] += outcome[key]
    if (outcome.overflow !== undefined) total.overflow = outcome.overflow
  }
  if (engine.gradients.accumulates) {
    for (let piece = 0; piece < pieces; piece++) {
      if (piece > 0) signal?.throwIfAborted()
      await run(piece, piece === pieces - 1 ? onReady : undefined)
    }
    return total
  }
  for (let piece = 0; piece < pieces - 1; piece++) {
    await run(piece)
    if (piece === 0) sums.set(gradients)
    else add(sums, gradients)
    signal?.throwIfAborted()
  }
  let summed = gradients.length
  const sumFrom = (from: number) => {
    add(gradients.subarray(from, summed), sums.subarray(from, summed))
    summed = from
  }
  await run(pieces - 1, from => {
    sumFrom(from)
    onReady?.(from)
  })
  sumFrom(0)
  return total
}

/** Copies `count` samples of a batch from index `start` on. If the batch has too few, they are repeated. */
export function pickSamples(batch: Batch, count: number, start = 0): Batch {
  const pick = <T extends Float32Array | Int32Array | Uint32Array>(values: T): T => {
    const size = values.length / batch.count
    const into = new (values.constructor as new (length: number) => T)(count * size)
    const source = values.subarray(start * size)
    for (let at = 0; at < into.length; at += source.length) into.set(source.subarray(0, into.length - at), at)
    return into
  }
  const tensor = ({ data, shape }: Tensor): Tensor => ({ data: pick(data), shape: [count, ...shape.slice(1)] })
  const inputs = Object.fromEntries(Object.entries(batch.inputs).map(([name, input]) => [name, tensor(input)]))
  return { count, epoch: batch.epoch, ids: pick(batch.ids), inputs, labels: tensor(batch.labels) }
}
