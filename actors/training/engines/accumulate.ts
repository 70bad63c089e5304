import { add } from '../../../native/index.ts'
import type { Batch, Engine, Outcome } from './engine.ts'

/** A step's batch in pieces. */
export interface Pieces {
  pieces: number
  part(piece: number): Batch
  /** What the engine writes; in the end the sum over all pieces. */
  gradients: Float32Array
  /** As many floats, to sum in. */
  sums: Float32Array
  onOutcome(outcome: Outcome): void
  /** The last piece's gradients, and with them the sum, are there from a float on. */
  onReady?: ((from: number) => void) | undefined
  /** Ends it before the next piece. */
  signal?: AbortSignal | undefined
}

/** Computes piece after piece and sums their gradients in this order. */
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
