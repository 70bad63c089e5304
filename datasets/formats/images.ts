import { posix } from 'node:path'
import { MalformedError } from '../../common/index.ts'
import { MAX_IMAGE_BYTES } from '../images/pixels.ts'
import { sampleOrder } from '../order.ts'
import { isRemote } from '../storage/location.ts'
import type { FileEntry, Listing } from '../storage/types.ts'
import type { InferenceHints } from '../types.ts'
import { foldersAbove, isImageList, readImageList } from './image-list-file.ts'
import { checkTrainingClasses, holdOutEveryTenth, type ImageList, isImageName, listImageFolder } from './image-listing.ts'
import { findImageColumn, findMetadata, type ImageTable, readImageMetadata, readImageTable } from './image-table.ts'
import { isAuxiliary, noteIgnored } from './split-files.ts'
import type { Format, IndexContext, SplitIndex, Value } from './types.ts'

/** Record i is file i of the index. */
interface ImageDetails {
  /** The labels, and the other columns of a table that names the images. */
  columns: Record<string, Int32Array | Value[]>
}

const IMAGE_FIELD = { name: 'image', type: 'image', role: 'input' } as const

/** Image files in one folder per class, or named with their classes in a list file or a table. */
export const imagesFormat: Format<ImageDetails> = {
  name: 'images',
  async recognizes(listing, storage, context) {
    const { kind, files } = listing
    if (kind === 'file') {
      if (isImageName(files[0]!.name) || (await isImageList(files[0]!, storage))) return true
      const column = context && (await findImageColumn(files[0]!, () => basesOf(listing, context), context))
      return column !== undefined && (context?.modelColumns !== undefined || context?.useNewTableRule?.() !== false)
    }
    const images = files.filter(file => isImageName(file.name))
    if (images.length > 0 && (await findMetadata(listing, storage)).length > 0) return true
    const others = files.filter(file => !isImageName(file.name) && !isAuxiliary(file)).length
    const folders = new Set(images.map(file => posix.dirname(file.name))).size
    // Class folders may have an annotation file for each image, whereas a table may come with a few plots.
    return folders > 1 ? 3 * images.length > 2 * others : images.length > 10 * others
  },

  async index(listing, context: IndexContext & InferenceHints) {
    const { options } = context
    const [first] = listing.files
    if (listing.kind === 'file' && first !== undefined && !isImageName(first.name)) {
      const bases = basesOf(listing, context)
      const column = (await isImageList(first, context.storage)) ? undefined : await findImageColumn(first, () => bases, context)
      if (column !== undefined) return { train: indexTable(await readImageTable(first, column, context), context) }
      return { train: indexImageList(await readImageList(first, bases, context), context) }
    }
    const tables = await readImageMetadata(listing, context)
    // Recording the rule keeps nodes that cannot read this out of the job.
    if (tables !== undefined) context.useNewTableRule?.()
    if (tables !== undefined)
      return { train: indexTable(tables.train, context), ...(tables.test && { test: indexTable(tables.test, context) }) }
    if (context.labelsOptional && !hasClassFolders(listing, context.modelClasses)) return { train: indexUnlabelled(listing, context) }
    const found = listImageFolder(listing, context)
    if (context.split !== 'test') checkTrainingClasses(found.train)
    const holdsOut = options.has('test-fraction') || options.has('validation')
    const hasTest = found.test !== undefined || options.has('test-data') || (holdsOut && !context.alwaysHoldsOutTenth)
    const needsTest = !hasTest && !context.newData
    const { train, test } = needsTest ? holdOutEveryTenth(found.train, context) : found
    // Predictions are listed in the order of the files, unless the shuffled ids decide which samples are held out.
    const shuffled = !context.labelsOptional || holdsOut
    return {
      train: indexImageList(train, context, shuffled),
      ...(test && { test: { ...indexImageList(test, context, shuffled), isHeldOut: needsTest } })
    }
  },

  open: ({ files, details }, storage) => ({
    describe: id => files[id]!.displayName,
    async read(ids, fields, signal) {
      const readImage = (id: number) => storage.read(files[id]!, 0, files[id]!.size, { signal })
      const columns = Object.entries(details.columns).filter(([name]) => fields.includes(name))
      return {
        ...Object.fromEntries(columns.map(([name, values]) => [name, Array.from(ids, id => values[id]!)])),
        ...(fields.includes('image') && { image: await Promise.all(Array.from(ids, readImage)) })
      }
    }
  })
}

/**
 * Returns the id of each image of a list. Class folders are listed one class after another, so their ids are shuffled. A partial
 * evaluation then covers all classes.
 */
export function imageIds(count: number, classes: string[] | undefined): Uint32Array {
  return classes === undefined ? new Uint32Array(count).map((_, id) => id) : sampleOrder(count, 'images', 0)
}

/** Says why a file cannot be an image, judging by its size. */
function sizeProblem({ size }: FileEntry): string | undefined {
  if (size === 0) return 'it is empty or a broken link'
  return size > MAX_IMAGE_BYTES ? `its ${size} bytes exceed the limit of ${MAX_IMAGE_BYTES}` : undefined
}

/** Returns the folders that the paths in a list may start from. */
export function basesOf(listing: Listing, { options, split }: IndexContext): string[] {
  const root = (split === 'test' ? options.text('test-root') : undefined) ?? options.text('root')
  // An empty base leaves a path relative, so that the storage looks for it in the data roots or the working directory.
  return root ? [root] : [...foldersAbove(listing), ...(isRemote(listing.base) ? [] : [''])]
}

/** Subfolders are classes if all images are in them, or if one is named after a class of the model. */
function hasClassFolders({ kind, files }: Listing, modelClasses: string[] = []): boolean {
  const folders = new Set(files.filter(file => isImageName(file.name)).map(file => posix.dirname(file.name)))
  return kind !== 'file' && (!folders.has('.') || modelClasses.some(name => folders.has(name)))
}

function indexUnlabelled({ files, displayName }: Listing, context: IndexContext): SplitIndex<ImageDetails> {
  const others = files.filter(file => !isImageName(file.name) && !isAuxiliary(file))
  noteIgnored(others, 'not in a supported image format', context)
  const images = files.filter(file => isImageName(file.name)).map(file => ({ file, label: -1 }))
  const index = indexImageList({ displayName, images }, context)
  return { ...index, fields: index.fields.filter(field => field.role === 'input') }
}

function hasUsableSize(file: FileEntry, { bad }: IndexContext): boolean {
  const problem = sizeProblem(file)
  if (problem !== undefined) bad(`${file.displayName}: ${problem}`)
  return problem === undefined
}

function indexTable({ rows: all, fields, sources }: ImageTable, context: IndexContext): SplitIndex<ImageDetails> {
  const rows = all.filter(row => hasUsableSize(row, context))
  const columns = Object.fromEntries(fields.map(({ name }) => [name, rows.map(row => row.cells[name] ?? null)]))
  const images = rows.map(({ cells: _, ...file }) => file)
  return { count: rows.length, fields: [IMAGE_FIELD, ...fields], files: [...images, ...sources], details: { columns } }
}

export function indexImageList(list: ImageList, context: IndexContext, shuffled = true): SplitIndex<ImageDetails> {
  const images = list.images.filter(({ file }) => hasUsableSize(file, context))
  if (images.length === 0) throw new MalformedError(`none of the images of '${list.displayName}' can be read: they are empty or too large`)
  const files = new Array<FileEntry>(images.length)
  const labels = new Int32Array(images.length)
  for (const [i, id] of imageIds(images.length, shuffled ? list.classes : undefined).entries()) {
    files[id] = images[i]!.file
    labels[id] = images[i]!.label
  }
  const names = list.classes
  return {
    count: images.length,
    fields: [
      IMAGE_FIELD,
      { name: 'label', type: 'number', elements: 'integer', role: 'label', classes: names ? { count: names.length, names } : {} }
    ],
    files: list.source === undefined ? files : [...files, list.source],
    details: { columns: { label: labels } }
  }
}
