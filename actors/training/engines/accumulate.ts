import { add } from '../../../native/index.ts'
import type { Batch, Engine, Outcome } from './engine.ts'

/** The batch of one step, split into micro-batches for gradient accumulation. */
export interface Pieces {
  /** The number of micro-batches. */
  pieces: number
  /** Loads one micro-batch. */
  part(piece: number): Batch
  /** The array that the engine writes to. It ends up holding the sum over all micro-batches. */
  gradients: Float32Array
  /** Scratch space for the running sum, as long as `gradients`. */
  sums: Float32Array
  onOutcome(outcome: Outcome): void
  /** Called during the last micro-batch when the summed gradients are final from index `from` to the end. */
  onReady?: ((from: number) => void) | undefined
  /** Aborts before the next micro-batch. */
  signal?: AbortSignal | undefined
}

/** Runs the micro-batches one at a time and sums their gradients in that order. */
export async function accumulate(engine: Engine, { pieces, part, gradients, sums, onOutcome, onReady, signal }: Pieces): Promise<void> {
  for (let piece = 0; piece < pieces - 1; piece++) {
    onOutcome(await engine.forwardBackward(part(piece)))
    if (piece === 0) sums.set(gradients)
    else add(sums, gradients)
    signal?.throwIfAborted()
  }
  let summed = gradients.length
  const sumFrom = (from: number) => {
    add(gradients.subarray(from, summed), sums.subarray(from, summed))
    summed = from
  }
  const options = {
    onReady(from: number) {
      sumFrom(from)
      onReady?.(from)
    }
  }
  onOutcome(await engine.forwardBackward(part(pieces - 1), options))
  sumFrom(0)
}
