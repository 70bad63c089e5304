import { createHash } from 'node:crypto'
import { IGNORED_LABEL, ignoredIndex } from './encodings/labels.ts'
import { sampleOrder } from './order.ts'
import { type HoldOut, holdOut, type Selection, sourceId } from './selection.ts'
import { checkId, sampleSize } from './splits.ts'
import type { BasicDataset, BasicSplit, Dataset, Split, TensorSpec } from './types.ts'

/** The name of a dataset's input if it has only one and the user did not name it. */
export const DEFAULT_INPUT = 'data'

/** Adds named tensors and asynchronous loading to a dataset whose samples are available without waiting. */
export function fromBasic(basic: BasicDataset, format: string, input: string = DEFAULT_INPUT): Dataset {
  const { shape, positions, targets } = basic
  const labels: TensorSpec = { name: 'labels', type: targets ? 'float32' : 'int32', shape: positions === undefined ? [] : [positions] }
  const withLoad = ({ count, read }: BasicSplit): Split => ({
    count,
    read,
    order: (seed, epoch) => sampleOrder(count, seed, epoch),
    ids: async indices => Array.from(indices, index => checkId(index, count)),
    async load(ids) {
      const data = new Float32Array(ids.length * sampleSize(shape))
      const values = new Int32Array(ids.length * (positions ?? 1))
      read(ids, data, values)
      return {
        count: ids.length,
        ids: Uint32Array.from(ids),
        inputs: { [input]: { data, shape: [ids.length, ...shape] } },
        labels: { data: targets ? new Float32Array(values.buffer) : values, shape: [ids.length, ...labels.shape] }
      }
    }
  })
  return {
    ...basic,
    format,
    inputs: [{ name: input, type: 'float32', shape }],
    labels,
    labelled: true,
    portable: true,
    train: withLoad(basic.train),
    test: withLoad(basic.test),
    matches: async digest => digest === basic.fingerprint.digest,
    close: async () => await basic.close?.()
  }
}

/** Replaces the test split with samples that are held out of the training split. */
export function withHoldOut(dataset: BasicDataset, rule: HoldOut): BasicDataset {
  const { train, test } = holdOut(dataset.train.count, rule, dataset.uri)
  const subset = (selection: Selection): BasicSplit => ({
    count: selection.count,
    read(ids, into, labels) {
      const sourceIds = Array.from(ids, id => sourceId(selection, checkId(id, selection.count)))
      dataset.train.read(sourceIds, into, labels)
    }
  })
  const digest = validationDigest(dataset.fingerprint.digest, 'every' in rule ? rule.every : rule.fraction)
  const fingerprint = { ...dataset.fingerprint, count: train.count, testCount: test.count, digest }
  return { ...dataset, train: subset(train), test: subset(test), fingerprint }
}

/** Marks a label as ignored in both splits. */
export function withIgnoredLabel(dataset: BasicDataset, label: number | undefined): BasicDataset {
  if (label === undefined) return dataset
  const { positions, classNames: names } = dataset
  const ignored = ignoredIndex({ ignored: label, names, shape: positions === undefined ? [] : [positions] })
  const masked = (split: BasicSplit): BasicSplit => ({
    count: split.count,
    read(ids, into, labels) {
      split.read(ids, into, labels)
      for (let i = 0; i < ids.length * (positions ?? 1); i++) if (labels[i] === ignored) labels[i] = IGNORED_LABEL
    }
  })
  return { ...dataset, train: masked(dataset.train), test: masked(dataset.test) }
}

/** Returns the digest of a dataset after samples have been held out with the given ratio or fraction. */
export function validationDigest(digest: string, share: number): string {
  return createHash('sha256').update(`${digest} validation 2 ${share}`).digest('hex')
}
