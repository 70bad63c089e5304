import { createHash, type Hash } from 'node:crypto'
import { MalformedError } from '../../common/index.ts'
import { createPace } from '../pace.ts'
import { addPlanes, byteSplit, COLOUR_SCALE } from '../splits.ts'
import { type Folder, openFirst, readFully, type SourceFile } from '../storage/files.ts'
import type { BasicDataset, OpenOptions, Scaling } from '../types.ts'
import { CIFAR_10, CIFAR_IMAGE_BYTES, CIFAR_SHAPE, countRecords, missingBatchError, parseClassNames, recordBytes } from './cifar-batches.ts'

const CLASSES = 10
const PLANE = 32 * 32
const RECORD_BYTES = recordBytes(CIFAR_10)
const TRAIN = CIFAR_10.train.map(name => `${name}.bin`)
const TEST = CIFAR_10.test.map(name => `${name}.bin`)
/** The number of records per read. */
const BLOCK = 128

/**
 * Loads the binary version of CIFAR-10 into memory, with the samples and the digest of gradmesh 0.1.0. Values are (byte − mean) / 32, where
 * the mean of each channel is computed over the training files.
 *
 * @returns undefined if the folder has no such files, because `cifarFormat` also reads the other versions
 * @throws NotFoundError if a file is missing, MalformedError if a file is truncated or contains a label greater than 9
 */
export async function openCifar(uri: string, folder: Folder, options: OpenOptions): Promise<BasicDataset | undefined> {
  const hash = createHash('sha256').update(`cifar 1 ${COLOUR_SCALE};`)
  const files: SourceFile[] = []
  try {
    for (const name of [...TRAIN, ...TEST]) {
      const file = await openFirst(folder, [name])
      if (file === undefined && files.length === 0) return undefined
      if (file === undefined) throw missingBatchError(folder.displayName, name, CIFAR_10, true)
      files.push(file)
    }
    const classNames = await readClassNames(folder)
    const counts = files.map(file => countRecords(file, CIFAR_10))
    const train = await readBatches(files.slice(0, TRAIN.length), counts.slice(0, TRAIN.length), hash, options)
    const test = await readBatches(files.slice(TRAIN.length), counts.slice(TRAIN.length), hash, options)
    const scaling: Scaling = { mean: train.sums.map(sum => sum / (train.labels.length * PLANE)), scale: COLOUR_SCALE }
    return {
      uri,
      shape: [...CIFAR_SHAPE],
      classes: CLASSES,
      train: byteSplit(train.images, train.labels, CIFAR_SHAPE, scaling),
      test: byteSplit(test.images, test.labels, CIFAR_SHAPE, scaling),
      scaling,
      ...(classNames && { classNames }),
      fingerprint: {
        count: train.labels.length,
        testCount: test.labels.length,
        shape: [...CIFAR_SHAPE],
        classes: CLASSES,
        digest: hash.digest('hex')
      }
    }
  } finally {
    await Promise.all(files.map(file => file.handle.close()))
  }
}

async function readClassNames(folder: Folder): Promise<string[] | undefined> {
  const file = await openFirst(folder, [CIFAR_10.labels[0]!.namesFile])
  try {
    return file === undefined || file.size > 2 ** 20 ? undefined : parseClassNames(await file.handle.readFile(), CLASSES)
  } finally {
    await file?.handle.close()
  }
}

async function readBatches(files: SourceFile[], counts: number[], hash: Hash, { signal, onProgress }: OpenOptions) {
  const total = counts.reduce((a, b) => a + b)
  const images = new Uint8Array(total * CIFAR_IMAGE_BYTES)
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
        images.set(bytes.subarray(r + 1, r + RECORD_BYTES), at * CIFAR_IMAGE_BYTES)
      }
      addPlanes(images.subarray((at - bytes.length / RECORD_BYTES) * CIFAR_IMAGE_BYTES, at * CIFAR_IMAGE_BYTES), PLANE, sums)
      if (pace.due()) await pace.rest()
    }
    onProgress?.(at, total)
  }
  return { images, labels, sums }
}
