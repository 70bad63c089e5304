import { createHash, type Hash } from 'node:crypto'
import { MalformedError, NotFoundError } from '../../common/index.ts'
import { createPace } from '../pace.ts'
import { byteSplit, GREY_SCALING } from '../splits.ts'
import { type Folder, openFirst, type SourceFile } from '../storage/files.ts'
import type { BasicDataset, OpenOptions } from '../types.ts'
import { openFileSource } from './byte-source.ts'
import { checkLabelCount, readIdx } from './idx.ts'

interface IdxSplit {
  images: Uint8Array
  labels: Uint8Array
  count: number
  /** `[h, w]` */
  size: number[]
  displayName: string
}

/**
 * Opens a folder of greyscale images with MNIST's file names: `{train,t10k}-images-idx3-ubyte` and `{train,t10k}-labels-idx1-ubyte`. The
 * names may have `.idx` in place of `-idx`, and each file may be compressed with gzip (`.gz`).
 *
 * @param classes - the exclusive upper bound for labels
 * @throws NotFoundError if a file is missing, MalformedError if a file is invalid
 * @see http://yann.lecun.com/exdb/mnist/ for the format
 */
export async function openIdxFolder(uri: string, folder: Folder, classes: number, options: OpenOptions): Promise<BasicDataset> {
  const hash = createHash('sha256').update(`idx 1 ${JSON.stringify(GREY_SCALING)} ${classes};`)
  const train = await readSplit(folder, 'train', classes, hash, options)
  options.onProgress?.(train.count, train.count)
  const test = await readSplit(folder, 't10k', classes, hash, options)
  options.onProgress?.(train.count + test.count, train.count + test.count)
  if (train.size.join() !== test.size.join()) {
    throw new MalformedError(
      `${test.displayName}: its images are ${test.size.join(' × ')}, but those of ${train.displayName} are ${train.size.join(' × ')}`
    )
  }
  const shape = [1, ...train.size]
  return {
    uri,
    shape,
    classes,
    train: byteSplit(train.images, train.labels, shape, GREY_SCALING),
    test: byteSplit(test.images, test.labels, shape, GREY_SCALING),
    scaling: GREY_SCALING,
    fingerprint: { count: train.count, testCount: test.count, shape, classes, digest: hash.digest('hex') }
  }
}

async function readSplit(folder: Folder, split: 'train' | 't10k', classes: number, hash: Hash, { signal }: OpenOptions): Promise<IdxSplit> {
  const pace = createPace(`reading ${folder.displayName}`, signal)
  const imageFile = await open(folder, split, 'images', 3)
  let labelFile: SourceFile | undefined
  try {
    labelFile = await open(folder, split, 'labels', 1)
    const images = await readIdx(openFileSource(imageFile), 3, hash, signal)
    const labels = await readIdx(openFileSource(labelFile), 1, hash, signal)
    const count = images.dims[0]!
    checkLabelCount(labels.data.length, labelFile, count, imageFile)
    await pace.rest()
    checkLabels(labels.data, classes, labelFile.displayName)
    return { images: images.data, labels: labels.data, count, size: images.dims.slice(1), displayName: imageFile.displayName }
  } finally {
    await Promise.all([imageFile.handle.close(), labelFile?.handle.close()])
  }
}

async function open(folder: Folder, split: string, kind: 'images' | 'labels', rank: number): Promise<SourceFile> {
  const plain = ['-', '.'].map(separator => `${split}-${kind}${separator}idx${rank}-ubyte`)
  const file = await openFirst(
    folder,
    plain.flatMap(name => [name, `${name}.gz`])
  )
  if (file !== undefined) return file
  throw new NotFoundError(
    `'${folder.displayName}' has no ${plain[0]} (nor ${plain[0]}.gz); an IDX folder holds train-images-idx3-ubyte, ` +
      'train-labels-idx1-ubyte, t10k-images-idx3-ubyte and t10k-labels-idx1-ubyte'
  )
}

/** @throws MalformedError for the first label that is not less than `classes` */
export function checkLabels(labels: Uint8Array, classes: number, displayName: string): void {
  const index = labels.findIndex(label => label >= classes)
  if (index < 0) return
  throw new MalformedError(
    `${displayName}: label ${index} is ${labels[index]}, outside the range 0 to ${classes - 1}; ` +
      'add ?classes=N to open an idx: folder with more classes'
  )
}
