import { createHash } from 'node:crypto'
import { readdir, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { createPace } from '../pace.ts'
import { type Folder, findFolder, openFirst, type SourceFile, unreadableError } from '../storage/files.ts'
import { imageDataset } from '../storage/image-dataset.ts'
import type { ImageSample, SplitSource } from '../storage/image-source.ts'
import type { BasicDataset, OpenOptions } from '../types.ts'
import { openFileSource } from './byte-source.ts'
import { type Datum, readDatum } from './datum.ts'
import { DECODE_CONCURRENCY, decodeToPlanes, NeedsStreaming, unlessStreamed } from './decode-image.ts'
import { openLmdb } from './lmdb.ts'

const MAX_CLASSES = 2 ** 20

interface Sample extends ImageSample {
  shape: number[]
  /** The bytes stored in the database: either the same as `bytes`, or an encoded image. */
  source: Uint8Array
  /** The number of samples in the database. */
  entries: number
}

/**
 * Opens a pair of Caffe's LMDB databases on this machine, with the samples and the digest of gradmesh 0.1.0. `path` is either a folder that
 * contains one database for training and one for testing, such as `mnist_train_lmdb` and `mnist_test_lmdb`, or the two paths separated by a
 * comma. The number of classes is the largest label plus one.
 *
 * @returns undefined if the data needs `lmdbFormat`: it is not such a pair, or its samples are floats or differ in size or encoding
 * @throws NotFoundError, InvalidParametersError, MalformedError or TooLargeError, with the name of the folder or file
 */
export function openLmdbFolder(uri: string, path: string, options: OpenOptions): Promise<BasicDataset | undefined> {
  return unlessStreamed(decodeAll(uri, path, options))
}

async function decodeAll(uri: string, path: string, options: OpenOptions): Promise<BasicDataset> {
  const folders = await findDatabases(path, options)
  // Decoded images must be written to the cache. If either split is encoded, both are written there.
  const inPlace = !(await isEncoded(folders[0], options)) && !(await isEncoded(folders[1], options))
  const [train, test] = [await openSplit(folders[0], inPlace, options), await openSplit(folders[1], inPlace, options)]
  const { shape } = train
  if (shape.join() !== test.shape.join())
    throw new MalformedError(
      `${test.displayName}: its samples are ${test.shape.join('×')}, but those of ${train.displayName} are ${shape.join('×')}`
    )
  const hash = createHash('sha256').update('lmdb 1;')
  const dataset = await imageDataset(uri, { shape, splits: [train, test], hash, origin: () => originOf(folders) }, options)
  return { ...dataset, ...(shape[0] === 3 && { bgr: true }) }
}

async function originOf(folders: Folder[]): Promise<string> {
  const hash = createHash('sha256').update('lmdb 2;')
  for (const folder of folders) {
    const file = join(folder.path, 'data.mdb')
    const { size, mtimeMs } = await stat(file)
    hash.update(JSON.stringify([file, size, mtimeMs]))
  }
  return hash.digest('hex')
}

/** Finds the training database and the test database. */
async function findDatabases(path: string, { dataRoots }: OpenOptions): Promise<[Folder, Folder]> {
  const [train, test, more] = path.split(',')
  const folder = await findFolder(path, dataRoots).catch(error => {
    // The path may be two paths, or a file or a pattern that the other reader understands or reports.
    if (!(error instanceof NotFoundError || error instanceof InvalidParametersError)) throw error
    if (test === undefined) throw new NeedsStreaming()
  })
  if (folder !== undefined) return await findPair(folder)
  if (!train || !test || more !== undefined)
    throw new InvalidParametersError(
      `'${printable(path)}' does not name two databases: write lmdb:TRAIN,TEST, or lmdb:DIR if DIR contains both`
    )
  return [await findFolder(train, dataRoots), await findFolder(test, dataRoots)]
}

async function findPair(folder: Folder): Promise<[Folder, Folder]> {
  const inside = await readdir(folder.path, { withFileTypes: true }).catch(error => {
    throw unreadableError(folder.displayName, error)
  })
  const names = inside.filter(f => f.isDirectory() || f.isSymbolicLink()).map(f => f.name)
  return [findDatabase(folder, names, /train/i), findDatabase(folder, names, /test|val/i)]
}

/** Returns the only subfolder whose name matches `pattern`. */
function findDatabase(folder: Folder, names: string[], pattern: RegExp): Folder {
  const found = names.filter(name => pattern.test(name))
  if (found.length === 1) return { ...folder, path: join(folder.path, found[0]!), displayName: join(folder.displayName, found[0]!) }
  throw new NeedsStreaming()
}

async function open(folder: Folder): Promise<SourceFile> {
  const file = await openFirst(folder, ['data.mdb'])
  if (file !== undefined) return file
  throw new NotFoundError(`'${folder.displayName}' has no data.mdb; it is not an LMDB database`)
}

interface StoredSample extends Datum {
  data: Uint8Array
  id: number
  /** The name of the sample in error messages. */
  displayName: string
  /** The position of the sample's bytes in the file. */
  offset: number
  /** The number of samples in the database. */
  entries: number
}

/** Yields the samples as they are stored. */
async function* readSamples(folder: Folder, signal: AbortSignal | undefined): AsyncGenerator<StoredSample> {
  const file = await open(folder)
  try {
    const { entries, values } = await openLmdb(openFileSource(file, signal))
    let id = 0
    for await (const { bytes, at } of values()) {
      const displayName = `${file.displayName}: sample ${id}`
      const datum = readDatum(bytes, displayName)
      const { shape, data, label, encoded } = datum
      if (!(data instanceof Uint8Array)) throw new NeedsStreaming()
      const each = encoded ? 1 : data.length
      if (id === 0 && entries * each > file.size)
        throw new MalformedError(
          `${file.displayName}: is truncated: ${entries} samples of ${shape.join('×')} do not fit in ${file.size} bytes`
        )
      if (label < 0 || label >= MAX_CLASSES) throw new MalformedError(`${displayName} has the label ${label}, which is not a valid class`)
      yield { ...datum, data, id: id++, displayName, offset: at + data.byteOffset - bytes.byteOffset, entries }
    }
  } finally {
    await file.handle.close()
  }
}

/** Checks the first sample to determine whether the images are encoded. */
async function isEncoded(folder: Folder, { signal }: OpenOptions): Promise<boolean> {
  return (await first(readSamples(folder, signal))).encoded
}

async function* rawSamples(samples: AsyncGenerator<StoredSample>): AsyncGenerator<Sample> {
  for await (const { id, data, label, offset, shape, entries, encoded } of samples) {
    if (encoded) throw new NeedsStreaming()
    yield { id, bytes: data, source: data, label, offset, shape, entries }
  }
}

/**
 * Yields the samples with their encoded images decoded, several at a time, in Caffe's blue, green, red order.
 *
 * @param defaultChannels - the channel count for samples that do not specify one; if undefined, each image keeps its own
 */
async function* decodedSamples(samples: AsyncGenerator<StoredSample>, defaultChannels?: number): AsyncGenerator<Sample> {
  const decode = async ({ id, data: source, label, entries, shape, encoded, displayName }: StoredSample): Promise<Sample> => {
    if (!encoded) return { id, bytes: source, source, label, entries, shape }
    const channels = shape[0] === 1 || shape[0] === 3 ? shape[0] : defaultChannels
    const image = await decodeToPlanes(source, { channels, bgr: true }).catch(error => {
      if (!(error instanceof MalformedError)) throw error
      throw new MalformedError(`${displayName}: ${error.message}; add --skip-bad to train without such samples`, { cause: error })
    })
    return { id, bytes: image.data, source, label, entries, shape: image.shape }
  }
  const pending: Promise<Sample>[] = []
  for await (const sample of samples) {
    const image = decode(sample)
    // A failure is thrown when this image is awaited below, so that errors are reported in order.
    image.catch(() => {})
    pending.push(image)
    if (pending.length === DECODE_CONCURRENCY) yield await pending.shift()!
  }
  for (const image of pending) yield await image
}

/** A colour database may start with greyscale images, so up to this many samples are checked for colour. */
const COLOUR_PROBE_SAMPLES = 100

/**
 * Determines a split's shape and size from its first samples.
 *
 * @param inPlace - whether images are read directly from the database file
 */
async function openSplit(
  folder: Folder,
  inPlace: boolean,
  { signal, onProgress }: OpenOptions
): Promise<SplitSource & { shape: number[] }> {
  const samples = (channels?: number) =>
    inPlace ? rawSamples(readSamples(folder, signal)) : decodedSamples(readSamples(folder, signal), channels)
  const displayName = join(folder.displayName, 'data.mdb')
  let { shape, entries: count } = await first(samples())
  if (!inPlace && shape[0] === 1) {
    let probed = 0
    for await (const sample of samples()) {
      if (sample.shape[0] === 3) shape = sample.shape
      if (shape[0] === 3 || ++probed === COLOUR_PROBE_SAMPLES) break
    }
  }
  return {
    shape,
    count,
    displayName,
    ...(inPlace && { open: () => open(folder) }),
    async *read(hash) {
      const pace = createPace(`reading ${displayName}`, signal)
      // A database of colour photographs may contain some greyscale ones, which are expanded to three channels.
      for await (const sample of samples(shape[0] === 3 ? 3 : undefined)) {
        if (sample.entries !== count) throw new MalformedError(`${displayName}: changed while it was read; try again`)
        if (sample.shape.join() !== shape.join()) throw new NeedsStreaming()
        hash.update(sample.source).update(`${sample.label};`)
        yield sample
        if (pace.due()) {
          onProgress?.(sample.id + 1, count)
          await pace.rest()
        }
      }
    }
  }
}

async function first<T>(samples: AsyncGenerator<T>): Promise<T> {
  for await (const sample of samples) return sample
  throw new MalformedError('the database has no samples')
}
