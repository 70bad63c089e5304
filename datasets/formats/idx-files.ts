import path from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { joinLocation } from '../storage/location.ts'
import type { FileEntry, Listing } from '../storage/types.ts'
import { storedSource } from './byte-source.ts'
import { readIdx, readIdxLayout } from './idx.ts'
import { imagesIn } from './raw-images.ts'
import { checkIsFolder, splitFiles } from './split-files.ts'
import type { Columns, Format, IndexContext, SplitIndex } from './types.ts'

const IMAGES_NAME = /images([-._])idx3([-._]ubyte)(\.gz)?$/
const BLOCK_BYTES = 4 * 2 ** 20

interface IdxDetails {
  /** `[height, width]` */
  size: number[]
  /** The position of the first image in the file. It is undefined if the file is compressed, in which case the file is one block. */
  start: number | undefined
  labels: Uint8Array
}

/** Pairs of IDX files with greyscale images and their labels, named as in MNIST. They may be compressed with gzip. */
export const idxFormat: Format<IdxDetails> = {
  name: 'idx',
  recognizes: ({ files }) => files.some(file => IMAGES_NAME.test(file.name)),

  async index(listing, context) {
    const names = new Set(listing.files.map(file => file.name))
    // torchvision keeps each downloaded file next to its decompressed copy.
    const files = listing.files.filter(({ name }) => IMAGES_NAME.test(name) && !(name.endsWith('.gz') && names.has(name.slice(0, -3))))
    if (files.length === 0) checkIsFolder(listing)
    if (files.length === 0) throw new NotFoundError(`'${listing.displayName}' has no IDX file of images, such as train-images-idx3-ubyte`)
    const splits = splitFiles({ ...listing, files }, () => true, context)
    const train = await indexSplit(splits.train, listing, context)
    return { train, ...(splits.test && { test: await indexSplit(splits.test, listing, context) }) }
  },

  open({ files, blocks = [], details: { size, start, labels } }, storage) {
    const file = files[0]!
    const each = size[0]! * size[1]!
    return {
      describe: id => `${file.displayName}, image ${id}`,
      async readBlock(block, fields, signal): Promise<Columns> {
        const [first, count] = [block * blocks[0]!, blocks[block]!]
        const label = labels.subarray(first, first + count)
        if (!fields.includes('image')) return { label }
        const source = storedSource(storage, file, signal)
        const bytes = start === undefined ? (await readIdx(source, 3, signal)).data : await source.read(start + first * each, count * each)
        return { label, image: imagesIn(bytes, each, [1, ...size]) }
      }
    }
  }
}

async function indexSplit(files: FileEntry[], listing: Listing, context: IndexContext): Promise<SplitIndex<IdxDetails>> {
  const { storage, signal } = context
  const [images, other] = files as [FileEntry, FileEntry?]
  if (other !== undefined) {
    throw new InvalidParametersError(
      `'${listing.displayName}' has several IDX datasets, such as ${images.displayName} and ${other.displayName}; select one with a glob pattern`
    )
  }
  const name = images.name.replace(IMAGES_NAME, 'labels$1idx1$2')
  const find = (relative: string) => storage.stat(joinLocation(listing.base, relative), { signal })
  const labelFile = (await find(name)) ?? (await find(`${name}.gz`))
  if (labelFile === undefined)
    throw new NotFoundError(`there is no file ${path.posix.basename(name)} with the labels of ${images.displayName}`)
  return await indexIdxPair(images, labelFile, context)
}

export async function indexIdxPair(
  images: FileEntry,
  labelFile: FileEntry,
  { storage, signal }: IndexContext
): Promise<SplitIndex<IdxDetails>> {
  const { dims, start } = await readIdxLayout(storedSource(storage, images, signal), 3)
  const [count, height, width] = dims as [number, number, number]
  const labels = (await readIdx(storedSource(storage, labelFile, signal), 1, signal)).data
  if (labels.length !== count)
    throw new MalformedError(`${labelFile.displayName}: has ${labels.length} labels for the ${count} images of ${images.displayName}`)
  const bytes = count * height * width
  if (start !== undefined && start + bytes !== images.size)
    throw new MalformedError(`${images.displayName}: has ${images.size} bytes, but its header declares ${start + bytes}; copy it again`)
  const perBlock = start === undefined ? count : Math.ceil(BLOCK_BYTES / (height * width))
  return {
    count,
    fields: [
      { name: 'image', type: 'array', elements: 'uint8', shape: [1, height, width], pixels: 'chw', role: 'input' },
      { name: 'label', type: 'number', elements: 'uint8', role: 'label', classes: {} }
    ],
    files: [images, labelFile],
    blocks: Array.from({ length: Math.ceil(count / perBlock) }, (_, i) => Math.min(perBlock, count - i * perBlock)),
    bytes,
    details: { size: [height, width], start, labels }
  }
}
