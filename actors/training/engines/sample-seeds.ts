import { hash32 } from '../../../common/index.ts'

/**
 * Writes one seed per sample for the random operations of a training graph. The seed depends only on the job's seed, the epoch and the
 * sample, so a sample gets the same dropout mask on any trainer.
 *
 * @param epoch - the training epoch, or undefined during evaluation
 */
export function writeSampleSeeds(into: Int32Array, seed: string | number, epoch: number | undefined, ids: ArrayLike<number>): void {
  for (let i = 0; i < ids.length; i++) into[i] = hash32(`${seed}/${epoch ?? 'test'}/${ids[i]}`) >>> 1
}
