import { hash32 } from '../../../common/index.ts'

/**
 * Writes the number of each sample that what is random in a training graph follows from: dropout is the same whoever trains the sample.
 *
 * @param epoch - that the samples are trained in; undefined where they are only scored
 */
export function writeSampleNumbers(into: Int32Array, seed: string | number, epoch: number | undefined, ids: ArrayLike<number>): void {
  for (let i = 0; i < ids.length; i++) into[i] = hash32(`${seed}/${epoch ?? 'test'}/${ids[i]}`) >>> 1
}
