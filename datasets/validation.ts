import { createHash } from 'node:crypto'
import { hash32, InvalidParametersError } from '../common/index.ts'
import { checkId } from './splits.ts'
import type { BasicDataset, BasicSplit } from './types.ts'

/** The range of N in `validation=N`, which holds out one in N training samples. */
export const VALIDATION = { min: 2, max: 1000 }

/**
 * Holds out one in `every` training samples and uses them as the test split, so that hyperparameters can be tuned without looking at the
 * real test samples. One sample is taken from each block of `every`, at a pseudo-random position, because files are often sorted by class
 * or cycle through the classes.
 *
 * @throws InvalidParametersError if no sample would be held out
 */
export function holdOut(dataset: BasicDataset, every: number): BasicDataset {
  const { uri, train, fingerprint } = dataset
  const held = Math.floor(train.count / every)
  if (held === 0) {
    throw new InvalidParametersError(
      `${uri} has only ${train.count} training samples, so validation=${every} would hold out none; use a lower number`
    )
  }
  const rest = train.count - held
  const left = every - 1
  const heldOutIndex = (block: number) => hash32(String(block)) % every
  const restId = (i: number) => {
    const block = Math.floor(i / left)
    if (block >= held) return i + held
    return i + block + (i % left >= heldOutIndex(block) ? 1 : 0)
  }
  return {
    ...dataset,
    uri: `${uri}${uri.includes('?') ? '&' : '?'}validation=${every}`,
    train: subset(train, rest, restId),
    test: subset(train, held, block => block * every + heldOutIndex(block)),
    fingerprint: {
      ...fingerprint,
      count: rest,
      testCount: held,
      digest: createHash('sha256').update(`${fingerprint.digest} validation 2 ${every}`).digest('hex')
    }
  }
}

function subset(split: BasicSplit, count: number, idOf: (i: number) => number): BasicSplit {
  return {
    count,
    read(ids, into, labels) {
      split.read(
        Array.from(ids, id => idOf(checkId(id, count))),
        into,
        labels
      )
    }
  }
}
