import { createHash, type Hash } from 'node:crypto'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { MAX_SAMPLES } from '../order.ts'
import { checkId, sampleSize } from '../splits.ts'
import { type Folder, openFirst } from '../storage/files.ts'
import type { BasicDataset, BasicSplit, OpenOptions } from '../types.ts'
import { type NpyArray, readNpy } from './npy.ts'

const MAX_CLASSES = 2 ** 24
/** The maximum number of dimensions of a sample. */
const MAX_RANK = 8

interface NpySplit {
  samples: NpyArray
  labels: NpyArray
  /** The name of the label file in error messages. */
  displayName: string
}

/**
 * Opens a folder with the NumPy arrays `x_train.npy`, `y_train.npy`, `x_test.npy` and `y_test.npy`. The first axis indexes the samples, and
 * values are not scaled. Integer labels are classes. Float labels are regression targets, and their remaining axes determine the number of
 * targets per sample.
 *
 * @throws NotFoundError, InvalidParametersError, MalformedError or TooLargeError, with the file name
 */
export async function openNpyFolder(uri: string, folder: Folder, options: OpenOptions): Promise<BasicDataset> {
  const hash = createHash('sha256').update('npy 1;')
  const train = await readSplit(folder, 'train', hash, options)
  const test = await readSplit(folder, 'test', hash, options)
  const sameLayout = (a: NpyArray, b: NpyArray) => a.floats === b.floats && a.shape.slice(1).join() === b.shape.slice(1).join()
  if (train.samples.shape.slice(1).join() !== test.samples.shape.slice(1).join() || !sameLayout(train.labels, test.labels)) {
    throw new MalformedError(`${test.displayName}: the test samples or labels differ in shape or type from the training samples or labels`)
  }
  const shape = train.samples.shape.length === 1 ? [1] : train.samples.shape.slice(1)
  const positions = sampleSize(train.labels.shape.slice(1))
  const targets = train.labels.floats
  const classes = targets ? positions : 1 + Math.max(maxLabel(train), maxLabel(test))
  const description = { shape, classes, ...(positions === 1 ? {} : { positions }), ...(targets ? { targets } : {}) }
  const counts = { count: train.samples.shape[0]!, testCount: test.samples.shape[0]! }
  return {
    uri,
    ...description,
    train: arraySplit(train, sampleSize(shape), positions),
    test: arraySplit(test, sampleSize(shape), positions),
    fingerprint: { ...counts, ...description, digest: hash.digest('hex') }
  }
}

async function readSplit(folder: Folder, split: 'train' | 'test', hash: Hash, { signal }: OpenOptions): Promise<NpySplit> {
  const open = async (name: string): Promise<{ array: NpyArray; displayName: string }> => {
    const file = await openFirst(folder, [name])
    if (file === undefined) {
      throw new NotFoundError(
        `'${folder.displayName}' has no ${name}; an npy: folder holds x_train.npy, y_train.npy, x_test.npy and y_test.npy`
      )
    }
    try {
      return { array: await readNpy(file, hash, signal), displayName: file.displayName }
    } finally {
      await file.handle.close()
    }
  }
  const [x, y] = [await open(`x_${split}.npy`), await open(`y_${split}.npy`)]
  const [count = 0, ...rest] = x.array.shape
  if (count < 1 || count > MAX_SAMPLES || rest.length > MAX_RANK || sampleSize(rest) < 1)
    throw new InvalidParametersError(`${x.displayName}: [${x.array.shape.join(', ')}] is not an array of samples along its first axis`)
  if (y.array.shape[0] !== count || sampleSize(y.array.shape) < count)
    throw new MalformedError(
      `${y.displayName}: [${y.array.shape.join(', ')}] does not have a label for each of the ${count} samples of ${x.displayName}`
    )
  return { samples: x.array, labels: y.array, displayName: y.displayName }
}

function maxLabel({ labels, displayName }: NpySplit): number {
  let [max, min, hasZero] = [0, 0, false]
  for (const label of labels.data) {
    if (label > max) max = label
    if (label < min) min = label
    hasZero ||= label === 0
  }
  // Loss and accuracy ignore negative labels, so with labels of -1 and 1, half of the data would be ignored.
  if (min < 0 && !hasZero) throw new InvalidParametersError(`${displayName}: has the label ${min} and no 0; classes are numbered from 0`)
  if (max >= MAX_CLASSES)
    throw new MalformedError(`${displayName}: has the label ${max}, which is not a valid class; save regression targets as floats`)
  return max
}

function arraySplit({ samples, labels }: NpySplit, size: number, positions: number): BasicSplit {
  const count = samples.shape[0]!
  const { data } = samples
  const labelBits = labels.floats ? new Int32Array(labels.data.buffer) : Int32Array.from(labels.data)
  return {
    count,
    read(ids, into, labels) {
      if (into.length < ids.length * size || labels.length < ids.length * positions)
        throw new InvalidParametersError(
          `${ids.length} samples need space for ${ids.length * size} floats and ${ids.length * positions} labels`
        )
      for (let i = 0; i < ids.length; i++) {
        const id = checkId(ids[i]!, count)
        into.set(data.subarray(id * size, (id + 1) * size), i * size)
        labels.set(labelBits.subarray(id * positions, (id + 1) * positions), i * positions)
      }
    }
  }
}
