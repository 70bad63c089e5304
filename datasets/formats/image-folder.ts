import { createHash, type Hash } from 'node:crypto'
import { realpath } from 'node:fs/promises'
import { resolve } from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { badRecordsError } from '../bad-records.ts'
import { hashContents } from '../contents.ts'
import { checkImage, decodeImage } from '../images/decode.ts'
import { RangeFinder } from '../images/value-range.ts'
import { printable, UriOptions } from '../options.ts'
import { createPace, throwIfAborted } from '../pace.ts'
import { imageDataset } from '../storage/image-dataset.ts'
import type { ImageSample, SplitSource } from '../storage/image-source.ts'
import { LocalStorage } from '../storage/local.ts'
import type { FileEntry, Listing, Storage } from '../storage/types.ts'
import type { BasicDataset, OpenOptions } from '../types.ts'
import { type DatasetUri, formatUri } from '../uri.ts'
import { DECODE_CONCURRENCY, type DecodedPlanes, decodeToPlanes, type ImageFormat, NeedsStreaming, unlessStreamed } from './decode-image.ts'
import { foldersAbove, isImageList, readImageList } from './image-list-file.ts'
import {
  checkTrainingClasses,
  holdOutEveryTenth,
  type ImageList,
  listClassFolders,
  listImageFolder,
  withClassesOf
} from './image-listing.ts'
import { findImageColumn, readImageMetadata } from './image-table.ts'
import { imageIds, sizeProblem } from './images.ts'
import type { IndexContext } from './types.ts'

/** The parameters of an `images:` URI that is decoded in advance. */
export const IMAGE_PARAMETERS = {
  height: { min: 1, max: 4096 },
  width: { min: 1, max: 4096 },
  channels: { min: 1, max: 3 },
  /** Set to 1 for blue, green, red channel order, as in Caffe. */
  bgr: { min: 0, max: 1 }
}

/** The number of training images that are examined for values of more than 8 bits. */
const DEPTH_PROBES = 16

type Context = Pick<IndexContext, 'storage' | 'options' | 'note' | 'bad'> & OpenOptions

/**
 * Opens `images:DIR` or `images:TRAIN,TEST` on this machine, and decodes and resizes every image once. The samples and the digest are those
 * of gradmesh 0.1.0.
 *
 * @returns undefined if the data needs `imagesFormat`: its images differ in size, are BMP or Netpbm files, or have values that do not fit
 *   into bytes, a table describes them, or it has no test split
 * @throws NotFoundError, InvalidParametersError, MalformedError or TooLargeError, with the name of the folder or of every bad file
 */
export async function openImages(uri: DatasetUri, options: OpenOptions): Promise<BasicDataset | undefined> {
  const storage = new LocalStorage(options.dataRoots)
  try {
    return await unlessStreamed(decodeAll(uri, storage, options))
  } finally {
    await storage.close()
  }
}

async function decodeAll(uri: DatasetUri, storage: LocalStorage, options: OpenOptions): Promise<BasicDataset> {
  const { parameters } = uri
  const channels = parameters.get('channels') ?? 3
  if (channels === 2) throw new InvalidParametersError('images must have 1 or 3 channels, not 2')
  const format = { height: parameters.get('height'), width: parameters.get('width'), channels, bgr: parameters.get('bgr') === 1 }
  if ((format.height === undefined) !== (format.width === undefined))
    throw new InvalidParametersError('images: needs both ?height= and width=, or neither')
  const [notes, bad] = [new Set<string>(), new Set<string>()]
  const context: Context = { ...options, storage, options: new UriOptions(), note: text => notes.add(text), bad: text => bad.add(text) }
  const { lists, isHeldOut } = await findSplits(uri.path!, context)
  const reject = () => rejectBadFiles(lists, bad, context)
  if (bad.size > 0) await reject()
  try {
    await checkDepth(lists[0], context)
    const shape =
      format.height === undefined ? (await load(lists[0].images[0]!.file, format, storage)).shape : [channels, format.height, format.width!]
    const hash = createHash('sha256').update(`images 1 ${JSON.stringify(format)};`)
    const split = (list: ImageList): SplitSource => ({
      count: list.images.length,
      displayName: list.displayName,
      read: digest => decode(list, format, shape, digest, context)
    })
    const source = { shape, splits: [split(lists[0]), split(lists[1])] as [SplitSource, SplitSource], hash }
    const dataset = await imageDataset(formatUri(uri), { ...source, origin: () => originOf(lists, format, options.signal) }, options)
    const classNames = lists[0].classes
    const files = lists.flatMap(({ images, source }) => [...images.map(image => image.file), ...(source ? [source] : [])])
    return {
      ...dataset,
      notes: [...notes],
      contents: { ...(await hashContents(files, storage, options.signal)), isHeldOut },
      ...(format.bgr && channels === 3 && { bgr: true }),
      ...(classNames?.length === dataset.classes && { classNames })
    }
  } catch (error) {
    if (error instanceof BadImage) await reject()
    throw error
  }
}

/** Ends decoding at the first bad file. The other bad files are then found without decoding everything. */
class BadImage extends MalformedError {}

async function findSplits(given: string, context: Context): Promise<{ lists: [ImageList, ImageList]; isHeldOut: boolean }> {
  const { storage, signal } = context
  const [first, second, more] = given.split(',')
  const whole = await storage.list(given, { signal }).catch(error => {
    if (second === undefined || !(error instanceof NotFoundError || error instanceof InvalidParametersError)) throw error
  })
  if (whole !== undefined) {
    if (whole.kind !== 'folder' || (await readImageMetadata(whole, context))) throw new NeedsStreaming()
    const found = listImageFolder(whole, context)
    checkTrainingClasses(found.train)
    const { train, test } = found.test === undefined ? holdOutEveryTenth(found.train, context) : found
    if (test === undefined) throw new NeedsStreaming()
    return { lists: [train, test], isHeldOut: found.test === undefined }
  }
  if (!first || !second || more !== undefined) {
    throw new InvalidParametersError(
      `'${printable(given)}' must be one path, or two paths separated by a comma: write images:DIR or images:TRAIN,TEST`
    )
  }
  const train = await listImages(await storage.list(first, { signal }), context)
  checkTrainingClasses(train)
  const test = withClassesOf(train, await listImages(await storage.list(second, { signal }), context))
  return { lists: [train, test], isHeldOut: false }
}

async function listImages(listing: Listing, context: Context): Promise<ImageList> {
  if (listing.kind === 'glob' || (await readImageMetadata(listing, context))) throw new NeedsStreaming()
  if (listing.kind === 'folder') return listClassFolders(listing, context)
  const { dataRoots } = context
  const real = { ...listing, base: await realpath(listing.base) }
  const bases = dataRoots === undefined ? foldersAbove(real) : [real.base, ...dataRoots.map(root => resolve(root))]
  const list = listing.files[0]!
  if (!(await isImageList(list, context.storage)) && (await findImageColumn(list, () => bases, context))) throw new NeedsStreaming()
  return await readImageList(list, bases, context)
}

/** Decoding in advance keeps the high byte of 16-bit values and rounds floats, which suits only images that use that whole range. */
async function checkDepth({ images }: ImageList, { storage, note }: Context): Promise<void> {
  const finder = new RangeFinder()
  let white = 65535
  for (let i = 0; i < images.length; i += Math.ceil(images.length / DEPTH_PROBES)) {
    const { file } = images[i]!
    if (/\.jpe?g$/i.test(file.name)) continue
    try {
      const image = await readWith(file, storage, bytes => decodeImage(bytes, { exif: false }))
      if (image.wide === 'float') white = 255
      finder.add(image)
    } catch (error) {
      // Bad files are reported when all images are decoded.
      if (!(error instanceof BadImage)) throw error
    }
  }
  const { range } = finder
  if (range === undefined) return
  if (range[0] !== 0 || range[1] !== white) throw new NeedsStreaming()
  note(`the images have more than 8 bits per value and are reduced to 8; add --data-option range=0,${white} to keep their precision`)
}

/** @throws MalformedError that names every file that is missing or cannot be decoded, if there is one */
async function rejectBadFiles(lists: ImageList[], bad: Set<string>, { storage, signal }: Context): Promise<void> {
  const pace = createPace('checking images', signal)
  for (const { file } of lists.flatMap(list => list.images)) {
    try {
      await readWith(file, storage, checkImage)
    } catch (error) {
      if (!(error instanceof BadImage)) throw error
      bad.add(error.message)
    }
    if (pace.due()) await pace.rest()
  }
  if (bad.size > 0) throw badRecordsError([...bad])
}

/** Hashes everything that the decoded images depend on, except the contents of the files. */
async function originOf(lists: ImageList[], format: ImageFormat, signal: AbortSignal | undefined): Promise<string> {
  const hash = createHash('sha256').update(`images 2 ${JSON.stringify(format)};`)
  const pace = createPace('listing images', signal)
  for (const { images, classes } of lists) {
    hash.update(JSON.stringify([images.length, classes !== undefined]))
    for (const { file, label } of images) {
      hash.update(JSON.stringify([file.url, label, file.size, file.modified]))
      if (pace.due()) await pace.rest()
    }
  }
  return hash.digest('hex')
}

async function* decode(list: ImageList, format: ImageFormat, shape: number[], hash: Hash, context: Context): AsyncGenerator<ImageSample> {
  const { images, displayName } = list
  const { storage, signal, onProgress } = context
  const ids = imageIds(list)
  const pace = createPace(`reading ${displayName}`, signal)
  let turned = 0
  const pending: ReturnType<typeof load>[] = []
  for (const [i, { label }] of images.entries()) {
    throwIfAborted(signal, `reading ${displayName}`)
    while (pending.length < DECODE_CONCURRENCY && i + pending.length < images.length) {
      const image = load(images[i + pending.length]!.file, format, storage)
      // A failure is thrown when this image is awaited below, so that errors are reported in order.
      image.catch(() => {})
      pending.push(image)
    }
    const image = await pending.shift()!
    if (image.turned) turned++
    if (image.shape.join() !== shape.join()) throw new NeedsStreaming()
    hash.update(image.bytes).update(`${label};`)
    yield { id: ids[i]!, bytes: image.data, label }
    onProgress?.(i + 1, images.length)
    if (pace.due()) await pace.rest()
  }
  if (turned === 0) return
  context.note(
    `${turned} of ${images.length} images in ${displayName} have an EXIF orientation; add --data-option exif=1 to turn them upright`
  )
}

function load(file: FileEntry, format: ImageFormat, storage: Storage): Promise<DecodedPlanes & { bytes: Uint8Array }> {
  return readWith(file, storage, async bytes => ({ bytes, ...(await decodeToPlanes(bytes, format)) }))
}

/** @throws BadImage with the file's name if `use` finds the file malformed */
async function readWith<T>(file: FileEntry, storage: Storage, use: (bytes: Uint8Array) => Promise<T>): Promise<T> {
  const problem = sizeProblem(file)
  if (problem !== undefined) throw new BadImage(`${file.displayName}: ${problem}`)
  const bytes = await storage.read(file, 0, file.size)
  try {
    return await use(bytes)
  } catch (error) {
    throw error instanceof MalformedError ? new BadImage(`${file.displayName}: it ${error.message}`, { cause: error }) : error
  }
}
