/**
 * Computes batches of any size with a model that takes only one size.
 *
 * A batch is cut into micro-batches of that size. Each sample that is left over fills a micro-batch of its own with copies of itself, and
 * the sums of that are divided by the size. Unlike padding with ignored labels, this is exact for every loss.
 */
import { invariant } from '../../common/index.ts'
import { add } from '../../native/index.ts'
import { pickSamples } from './accumulate.ts'
import { TAIL } from './arenas.ts'
import type { Batch, Engine, Outcome } from './engine.ts'

/** Returns the methods that replace those of `engine`, which must keep its tensors in host memory. */
export function inMicroBatches(engine: Engine, size: number): Pick<Engine, 'start' | 'forwardBackward' | 'forward'> {
  let gradients: Float32Array | undefined
  let sums: Float32Array | undefined
  return {
    start(arenas) {
      gradients = arenas.gradients.subarray(0, arenas.parameters.length + TAIL)
      return engine.start(arenas)
    },
    async forwardBackward(batch, { lossScale } = {}) {
      const arena = gradients
      invariant(arena !== undefined, 'an engine is started before it computes')
      sums ??= new Float32Array(arena.length)
      const sum = sums.fill(0)
      const outcome = await sumOver(batch, size, async (part, copies) => {
        const computed = await engine.forwardBackward(part, { lossScale })
        if (copies > 1) for (let i = 0; i < arena.length; i++) arena[i]! /= copies
        add(sum, arena)
        return computed
      })
      arena.set(sum)
      return outcome
    },
    forward(batch, parameters, options) {
      let parts = 0
      return sumOver(batch, size, part => engine.forward(part, parameters, parts++ === 0 ? options : { unchanged: true }))
    }
  }
}

/** Computes the micro-batches of a batch in order. `copies` is how often each sample occurs in its micro-batch. */
async function sumOver(batch: Batch, size: number, compute: (part: Batch, copies: number) => Promise<Outcome>): Promise<Outcome> {
  const total: Outcome = { lossSum: 0, denominator: 0, correct: 0, computeMs: 0 }
  for (let start = 0; start < batch.count;) {
    const samples = batch.count - start >= size ? size : 1
    const copies = size / samples
    const outcome = await compute(pickSamples(pickSamples(batch, samples, start), size), copies)
    for (const key of ['lossSum', 'denominator', 'correct'] as const) total[key] += outcome[key] / copies
    total.computeMs += outcome.computeMs
    start += samples
  }
  return total
}
