import { createHash, type Hash } from 'node:crypto'
import { readdir, stat } from 'node:fs/promises'
import path from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError, TooLargeError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { sampleOrder } from '../order.ts'
import { createPace, throwIfAborted } from '../pace.ts'
import { type Folder, findFolder, openFirst, unreadableError } from '../storage/files.ts'
import { imageDataset } from '../storage/image-dataset.ts'
import type { ImageSample, SplitSource } from '../storage/image-source.ts'
import type { BasicDataset, OpenOptions } from '../types.ts'
import { type DatasetUri, formatUri } from '../uri.ts'
import { DECODE_CONCURRENCY, decodeImage, type ImageFormat } from './decode-image.ts'

/** The parameters of an `images:` URI. */
export const IMAGE_PARAMETERS = {
  height: { min: 1, max: 4096 },
  width: { min: 1, max: 4096 },
  channels: { min: 1, max: 3 },
  /** Set to 1 for blue, green, red channel order, as in Caffe. */
  bgr: { min: 0, max: 1 }
}

/** The size limits for an image file and for a list file. */
const MAX_IMAGE_BYTES = 64 * 1024 * 1024
const MAX_LIST_BYTES = 256 * 1024 * 1024
const MAX_CLASSES = 2 ** 20
/** The number of files whose metadata is read concurrently. */
const STAT_CONCURRENCY = 256
/** If no test split is given, one in this many images is used for testing. */
const TEST_EVERY = 10
const IMAGE = /\.(jpe?g|png|webp|gif|tiff?|avif)$/i
const LIST = /\.(txt|lst|list)$/i
/** Matches hidden paths, including those that tools create inside class folders, such as `.ipynb_checkpoints`. */
const HIDDEN = /(^|\/)\./
/** Matches the names of folders that contain a split rather than a class. */
const SPLIT_NAME = /^(train|test|val|dev|eval)/i

interface ImageList {
  folder: Folder
  files: { name: string; label: number }[]
  /** The class names. A list file has only class numbers, so it leaves this undefined. */
  classes?: string[]
}

/**
 * Opens a dataset of image files. Each image is decoded and resized once.
 *
 * - `images:DIR` has one folder per class. The class folders are either directly in DIR, in which case every tenth image is used for
 *   testing, or in its subfolders `train` and one of `val`, `valid`, `validation` or `test`.
 * - `images:TRAIN,TEST` names two folders of class folders, or two list files in Caffe's ImageData format, with a path and a class number
 *   on each line. Relative paths are resolved against the list's folder and the node's data roots. If there are no data roots, the parent
 *   folders of the list are tried instead.
 *
 * @throws NotFoundError, InvalidParametersError, MalformedError or TooLargeError, with the name of the folder or file
 */
export async function openImages(uri: DatasetUri, options: OpenOptions): Promise<BasicDataset> {
  const { parameters } = uri
  const channels = parameters.get('channels') ?? 3
  if (channels === 2) throw new InvalidParametersError('images must have 1 or 3 channels, not 2')
  const format = { height: parameters.get('height'), width: parameters.get('width'), channels, bgr: parameters.get('bgr') === 1 }
  if ((format.height === undefined) !== (format.width === undefined))
    throw new InvalidParametersError('images: needs both ?height= and width=, or neither')
  const [train, test] = await findSplits(uri.path!, options)
  checkClasses(train, test)
  const createDigest = () => createHash('sha256').update(`images 1 ${JSON.stringify(format)};`)
  const shape = await shapeOf([train, test], format)
  const split = (list: ImageList): SplitSource => ({
    count: list.files.length,
    displayName: list.folder.displayName,
    read: hash => decode(list, format, shape, hash, options)
  })
  const origin = () => originOf([train, test], createDigest(), options.signal)
  return await imageDataset(formatUri(uri), { shape, splits: [split(train), split(test)], hash: createDigest(), origin }, options)
}

async function findSplits(given: string, options: OpenOptions): Promise<[ImageList, ImageList]> {
  const { dataRoots } = options
  const [first, second, more] = given.split(',')
  if (first === '' || second === '' || more !== undefined)
    throw new InvalidParametersError(
      `'${printable(given)}' must be one path, or two paths separated by a comma: write images:DIR or images:TRAIN,TEST`
    )
  if (second !== undefined) return [await listImages(first!, options), await listImages(second, options)]
  if (LIST.test(given))
    throw new InvalidParametersError(
      `'${printable(given)}' is a single list: write images:TRAIN,TEST, with one list for training and one for testing`
    )
  const folder = await findFolder(given, dataRoots)
  const names = await subfolders(folder)
  const test = ['val', 'valid', 'validation', 'test'].find(name => names.includes(name))
  if (names.includes('train') && test !== undefined)
    return [await listClassFolders(inside(folder, 'train')), await listClassFolders(inside(folder, test))]
  if (names.length > 0 && names.every(name => SPLIT_NAME.test(name))) {
    const parts = [names.find(name => /^train/i.test(name)), names.find(name => !/^train/i.test(name))].filter(name => name !== undefined)
    throw new InvalidParametersError(
      `the subfolders of '${folder.displayName}' (${printable(names.join(', '))}) look like dataset splits, not classes: ` +
        `write images:${parts.map(name => printable(path.join(given, name))).join()}`
    )
  }
  const all = await listClassFolders(folder)
  // Hold out an image only if the previous one has the same class, so that every class keeps a training image.
  const tenth = (i: number) => i % TEST_EVERY === TEST_EVERY - 1 && all.files[i - 1]!.label === all.files[i]!.label
  const part = (taken: boolean) => ({ ...all, files: all.files.filter((_, i) => tenth(i) === taken) })
  return [part(false), part(true)]
}

function inside(folder: Folder, name: string): Folder {
  return { ...folder, path: path.join(folder.path, name), displayName: path.join(folder.displayName, name) }
}

async function subfolders(folder: Folder): Promise<string[]> {
  const found = await readdir(folder.path, { withFileTypes: true }).catch(error => {
    throw unreadableError(folder.displayName, error)
  })
  return found
    .filter(f => (f.isDirectory() || f.isSymbolicLink()) && !HIDDEN.test(f.name))
    .map(f => f.name)
    .sort()
}

async function listImages(given: string, { dataRoots, signal }: OpenOptions): Promise<ImageList> {
  if (!LIST.test(given)) return await listClassFolders(await findFolder(given, dataRoots))
  const name = path.basename(given)
  return await readList(await findFolder(path.dirname(given), dataRoots, name), name, signal)
}

/** Lists the images in a folder that has one subfolder per class. Classes are numbered in the order of their names. */
async function listClassFolders(folder: Folder): Promise<ImageList> {
  const classes = await subfolders(folder)
  const files: ImageList['files'] = []
  for (const [label, name] of classes.entries()) {
    const found = await readdir(path.join(folder.path, name), { recursive: true }).catch(error => {
      throw unreadableError(path.join(folder.displayName, name), error)
    })
    for (const file of found.filter(f => IMAGE.test(f) && !HIDDEN.test(f)).sort()) files.push({ name: path.join(name, file), label })
  }
  if (files.length === 0)
    throw new NotFoundError(`'${folder.displayName}' has no images in subfolders; an images: folder needs one subfolder per class`)
  return { folder, files, classes }
}

/** Checks that both splits have the same classes, and that every class has a training image. */
function checkClasses(train: ImageList, test: ImageList): void {
  const missing = (of: ImageList, from: ImageList) => {
    const there = new Set(from.classes)
    return of.classes?.find(name => !there.has(name))
  }
  const unmatched = missing(train, test) ?? missing(test, train)
  if (unmatched !== undefined) {
    throw new MalformedError(
      `'${test.folder.displayName}' and '${train.folder.displayName}' have different classes (subfolders): ` +
        `'${printable(unmatched)}' is in only one of them`
    )
  }
  const trainLabels = new Set(train.files.map(f => f.label))
  const empty = train.classes?.find((_, label) => !trainLabels.has(label))
  if (empty === undefined) return
  throw new InvalidParametersError(
    `'${printable(path.join(train.folder.displayName, empty))}' has no image to train on (JPEG, PNG, WebP, GIF, TIFF or AVIF); ` +
      'add some, or remove the folder'
  )
}

/** Reads a list file, which has an image path and a class number on each line. */
async function readList(folder: Folder, name: string, signal: AbortSignal | undefined): Promise<ImageList> {
  const displayName = path.join(folder.displayName, name)
  const lines = (await readWhole(folder, name, MAX_LIST_BYTES)).toString('utf8').split('\n')
  const files: ImageList['files'] = []
  const pace = createPace(`reading ${printable(displayName)}`, signal)
  for (const [i, line] of lines.entries()) {
    if (pace.due()) await pace.rest()
    if (line.trim() === '') continue
    // A class number has at most nine digits, so match only the end of the line. A whole line could be too long to match quickly.
    const text = line.trimEnd()
    const [label = ''] = /(?<=\s)\d{1,9}$/.exec(text.slice(-10)) ?? []
    const file = text.slice(0, text.length - label.length).trimEnd()
    if (label === '' || file === '' || file.includes('\0') || Number(label) >= MAX_CLASSES)
      throw new MalformedError(`${printable(displayName)}:${i + 1}: expected an image path followed by a class number`)
    files.push({ name: file, label: Number(label) })
  }
  if (files.length === 0) throw new MalformedError(`${printable(displayName)}: is empty`)
  return { folder: await baseOf(folder, files[0]!.name), files }
}

/** Finds the folder that the paths in a list are relative to. */
async function baseOf(folder: Folder, first: string): Promise<Folder> {
  if (path.isAbsolute(first)) return { ...folder, path: '/', displayName: '/' }
  const parts = folder.path.split(path.sep)
  const above = parts.map((_, i) => parts.slice(0, parts.length - i).join(path.sep) || path.sep)
  const candidates = folder.roots === undefined ? above : [folder.path, ...folder.roots]
  for (const candidate of candidates) {
    const base = { ...folder, path: candidate, displayName: candidate }
    const file = await openFirst(base, [first])
    await file?.handle.close()
    if (file !== undefined) return base
  }
  throw new NotFoundError(
    `cannot find '${printable(first)}', the first image of a list in '${folder.displayName}'; use absolute paths in the list`
  )
}

function missingFileError(folder: Folder, name: string): Error {
  return new NotFoundError(`there is no file '${printable(path.join(folder.displayName, name))}'`)
}

async function readWhole(folder: Folder, name: string, maxBytes: number): Promise<Buffer> {
  const file = await openFirst(folder, [name])
  if (file === undefined) throw missingFileError(folder, name)
  try {
    if (file.size > maxBytes) throw new TooLargeError(`${file.displayName}: ${file.size} bytes exceed the limit of ${maxBytes}`)
    return await file.handle.readFile()
  } finally {
    await file.handle.close()
  }
}

/** Hashes everything that the decoded images depend on, except the contents of the files. */
async function originOf(splits: ImageList[], hash: Hash, signal: AbortSignal | undefined): Promise<string> {
  for (const { folder, files, classes } of splits) {
    hash.update(JSON.stringify([folder.path, files.length, classes !== undefined]))
    for (let start = 0; start < files.length; start += STAT_CONCURRENCY) {
      throwIfAborted(signal, `reading ${folder.displayName}`)
      const some = files.slice(start, start + STAT_CONCURRENCY)
      // A file that cannot be accessed is reported as missing below.
      const found = await Promise.all(some.map(({ name }) => stat(path.join(folder.path, name)).catch(() => undefined)))
      for (const [i, { name, label }] of some.entries()) {
        const file = found[i]
        if (file === undefined) throw missingFileError(folder, name)
        hash.update(JSON.stringify([name, label, file.size, file.mtimeMs]))
      }
    }
  }
  return hash.digest('hex')
}

/** Returns the shape that every image must have. */
async function shapeOf(splits: [ImageList, ImageList], format: ImageFormat & { channels: number }): Promise<number[]> {
  for (const { folder, files } of splits)
    if (files.length === 0)
      throw new InvalidParametersError(`'${folder.displayName}' has too few images to keep every tenth for testing; add some`)
  const { height, width, channels } = format
  if (height !== undefined) return [channels, height, width!]
  const [train, test] = [await load(splits[0], 0, format), await load(splits[1], 0, format)]
  checkShape(test, train.shape)
  return train.shape
}

function checkShape({ shape, displayName }: { shape: number[]; displayName: string }, first: number[]): void {
  if (shape.join() === first.join()) return
  throw new MalformedError(
    `${displayName}: is ${shape.join('×')}, but the first image is ${first.join('×')}; add ?height=H&width=W to resize all images`
  )
}

async function* decode(
  split: ImageList,
  format: ImageFormat,
  shape: number[],
  hash: Hash,
  options: OpenOptions
): AsyncGenerator<ImageSample> {
  const { folder, files, classes } = split
  const { signal, onProgress } = options
  // Class folders are listed one class after another. Shuffle the ids so that a partial evaluation, or the samples that ?validation= holds
  // out, cover all classes.
  const shuffledIds = classes && sampleOrder(files.length, 'images', 0)
  const pace = createPace(`reading ${folder.displayName}`, signal)
  const pending: ReturnType<typeof load>[] = []
  for (const [i, { label }] of files.entries()) {
    throwIfAborted(signal, `reading ${folder.displayName}`)
    while (pending.length < DECODE_CONCURRENCY && i + pending.length < files.length) {
      const image = load(split, i + pending.length, format)
      // A failure is thrown when this image is awaited below, so that errors are reported in order.
      image.catch(() => {})
      pending.push(image)
    }
    const image = await pending.shift()!
    checkShape(image, shape)
    hash.update(image.file).update(`${label};`)
    yield { id: shuffledIds?.[i] ?? i, bytes: image.data, label }
    onProgress?.(i + 1, files.length)
    if (pace.due()) await pace.rest()
  }
}

/** Reads and decodes image `i` of a split. */
async function load({ folder, files }: ImageList, i: number, format: ImageFormat) {
  const { name } = files[i]!
  const file = await readWhole(folder, name, MAX_IMAGE_BYTES)
  return { file, ...(await decodeImage(file, format, printable(path.join(folder.displayName, name)))) }
}
