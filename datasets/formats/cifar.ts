import { createHash, type Hash } from 'node:crypto'
import { MalformedError, NotFoundError, TooLargeError } from '../../common/index.ts'
import { createPace } from '../pace.ts'
import { addPlanes, byteSplit, COLOUR_SCALE } from '../splits.ts'
import { type Folder, openFirst, readFully, type SourceFile } from '../storage/files.ts'
import type { BasicDataset, OpenOptions, Scaling } from '../types.ts'

const SHAPE = [3, 32, 32]
const CLASSES = 10
const PLANE = 32 * 32
const IMAGE_BYTES = 3 * PLANE
const RECORD_BYTES = 1 + IMAGE_BYTES
const TRAIN = [1, 2, 3, 4, 5].map(i => `data_batch_${i}.bin`)
const TEST = ['test_batch.bin']
/** The maximum number of records in one file. The CIFAR-10 files have 10,000 each. */
const MAX_RECORDS = 200_000
/** The number of records per read. */
const BLOCK = 128

/**
 * Opens the binary version of CIFAR-10 (Krizhevsky 2009). Each record is one label byte followed by 3,072 image bytes in red, green and
 * blue planes. Values are (byte − mean) / 32, where the mean of each channel is computed over the training files.
 *
 * @throws NotFoundError if a file is missing, MalformedError if a file is truncated or contains a label greater than 9
 * @see https://www.cs.toronto.edu/~kriz/cifar.html for the format
 */
export async function openCifar(uri: string, folder: Folder, options: OpenOptions): Promise<BasicDataset> {
  const hash = createHash('sha256').update(`cifar 1 ${COLOUR_SCALE};`)
  const files: SourceFile[] = []
  try {
    for (const name of [...TRAIN, ...TEST]) files.push(await open(folder, name))
    const counts = files.map(countRecords)
    const train = await readBatches(files.slice(0, TRAIN.length), counts.slice(0, TRAIN.length), hash, options)
    const test = await readBatches(files.slice(TRAIN.length), counts.slice(TRAIN.length), hash, options)
    const scaling: Scaling = { mean: train.sums.map(sum => sum / (train.labels.length * PLANE)), scale: COLOUR_SCALE }
    return {
      uri,
      shape: [...SHAPE],
      classes: CLASSES,
      train: byteSplit(train.images, train.labels, SHAPE, scaling),
      test: byteSplit(test.images, test.labels, SHAPE, scaling),
      scaling,
      fingerprint: {
        count: train.labels.length,
        testCount: test.labels.length,
        shape: [...SHAPE],
        classes: CLASSES,
        digest: hash.digest('hex')
      }
    }
  } finally {
    await Promise.all(files.map(file => file.handle.close()))
  }
}

async function open(folder: Folder, name: string): Promise<SourceFile> {
  const file = await openFirst(folder, [name])
  if (file !== undefined) return file
  throw new NotFoundError(
    `'${folder.displayName}' has no ${name}; a folder of CIFAR-10's binary version holds ` +
      'data_batch_1.bin to data_batch_5.bin and test_batch.bin'
  )
}

/** Computes the number of records in a file from its size. */
function countRecords({ size, displayName }: SourceFile): number {
  const whole = Math.ceil(size / RECORD_BYTES)
  if (size === 0) throw new MalformedError(`${displayName}: is empty; copy it again`)
  if (size % RECORD_BYTES !== 0) {
    throw new MalformedError(
      `${displayName}: is truncated or not a CIFAR-10 file: ` +
        `expected ${whole * RECORD_BYTES} bytes (records of ${RECORD_BYTES}), found ${size}`
    )
  }
  if (whole > MAX_RECORDS) throw new TooLargeError(`${displayName}: ${whole} images exceed the limit of ${MAX_RECORDS}`)
  return whole
}

async function readBatches(files: SourceFile[], counts: number[], hash: Hash, { signal, onProgress }: OpenOptions) {
  const total = counts.reduce((a, b) => a + b)
  const images = new Uint8Array(total * IMAGE_BYTES)
  const labels = new Uint8Array(total)
  const sums = [0, 0, 0]
  const block = new Uint8Array(BLOCK * RECORD_BYTES)
  let at = 0
  for (const [i, file] of files.entries()) {
    const pace = createPace(`reading ${file.displayName}`, signal)
    for (let first = 0; first < counts[i]!; first += BLOCK) {
      const bytes = block.subarray(0, Math.min(BLOCK, counts[i]! - first) * RECORD_BYTES)
      await readFully(file, bytes, first * RECORD_BYTES, signal)
      hash.update(bytes)
      for (let r = 0; r < bytes.length; r += RECORD_BYTES, at++) {
        if (bytes[r]! >= CLASSES) {
          throw new MalformedError(
            `${file.displayName}: label ${first + r / RECORD_BYTES} is ${bytes[r]}, outside the range 0 to ${CLASSES - 1}`
          )
        }
        labels[at] = bytes[r]!
        images.set(bytes.subarray(r + 1, r + RECORD_BYTES), at * IMAGE_BYTES)
      }
      addPlanes(images.subarray((at - bytes.length / RECORD_BYTES) * IMAGE_BYTES, at * IMAGE_BYTES), PLANE, sums)
      if (pace.due()) await pace.rest()
    }
    onProgress?.(at, total)
  }
  return { images, labels, sums }
}
