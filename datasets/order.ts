import { createRng, InvalidParametersError, shuffle } from '../common/index.ts'

/** The maximum number of samples in a split. */
export const MAX_SAMPLES = 2 ** 31 - 1

/**
 * Returns the sample order of an epoch. It is a permutation of 0 … count − 1 that depends only on (count, seed, epoch), so every rank
 * computes the same one.
 *
 * @param epoch - the epoch number, starting at 0
 * @returns the sample id at each position, which takes 4 bytes per sample
 * @see Durstenfeld 1964 for this form of the Fisher-Yates shuffle
 */
export function sampleOrder(count: number, seed: number | string, epoch: number): Uint32Array {
  if (!(Number.isInteger(count) && count >= 0 && count <= MAX_SAMPLES)) {
    throw new InvalidParametersError(`the number of samples must be an integer from 0 to ${MAX_SAMPLES}, not ${count}`)
  }
  if (!(Number.isSafeInteger(epoch) && epoch >= 0))
    throw new InvalidParametersError(`the epoch must be a non-negative integer, not ${epoch}`)
  const order = new Uint32Array(count)
  for (let i = 0; i < count; i++) order[i] = i
  return shuffle(order, createRng(`${seed}/order/${epoch}`))
}
