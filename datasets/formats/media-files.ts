import { posix } from 'node:path'
import { MalformedError } from '../../common/index.ts'
import { sampleOrder } from '../order.ts'
import { isRemote } from '../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../storage/types.ts'
import type { InferenceHints } from '../types.ts'
import { AUDIO, IMAGES, type Medium } from './media.ts'
import { foldersAbove, isMediaList, readMediaList } from './media-list-file.ts'
import { checkTrainingClasses, holdOutEveryTenth, listMediaFolder, type MediaList, noteOtherFiles } from './media-listing.ts'
import {
  findMediaColumn,
  findMetadata,
  isChosenInput,
  isFeatureTable,
  type MediaTable,
  readMediaTable,
  readMetadata
} from './media-table.ts'
import { isAuxiliary } from './split-files.ts'
import type { Field, Format, IndexContext, RecordReader, SplitIndex, Value } from './types.ts'

/** Record i is file i of the index. */
interface MediaDetails {
  /** The labels, and the other columns of a table that names the files. */
  columns: Record<string, Int32Array | Value[]>
}

/** Image files in one folder per class, or named with their classes in a list file or a table. */
export const imagesFormat: Format<MediaDetails> = {
  name: 'images',
  async recognizes(listing, storage, context) {
    const { kind, files } = listing
    if (kind === 'file') {
      if (IMAGES.isName(files[0]!.name) || (await isMediaList(files[0]!, IMAGES, storage))) return true
      const column = context && (await findMediaColumn(files[0]!, IMAGES, () => basesOf(listing, context), context))
      return column !== undefined && (context?.modelColumns !== undefined || context?.useNewTableRule?.() !== false)
    }
    const images = files.filter(file => IMAGES.isName(file.name))
    if (images.length > 0 && (await findMetadata(listing, IMAGES, storage, context)).length > 0) return true
    const others = files.filter(file => !IMAGES.isName(file.name) && !isAuxiliary(file)).length
    const folders = new Set(images.map(file => posix.dirname(file.name))).size
    // Class folders may have an annotation file for each image, whereas a table may come with a few plots.
    return folders > 1 ? 3 * images.length > 2 * others : images.length > 10 * others
  },

  index: (listing, context) => indexMedia(listing, IMAGES, context),
  open: (index, storage) => openMedia(index, IMAGES, storage)
}

/**
 * Sound files, in the same layouts as images. Table rules 1 do not know them, so a table or a folder that those can read is read as
 * sound only if the user or the model asks for that.
 */
export const audioFormat: Format<MediaDetails> = {
  name: 'audio',
  async recognizes(listing, storage, context) {
    const [file] = listing.files
    if (listing.kind === 'file' && AUDIO.isName(file.name)) return true
    const isChosen = context && isChosenInput(AUDIO, context)
    if (context === undefined || isChosen === false) return false
    const isAllowed = () => isChosen || context.useNewTableRule?.() !== false
    if (listing.kind !== 'file') {
      return holdsSounds(listing) && (isChosen || (await findMetadata(listing, AUDIO, storage, context)).length > 0) && isAllowed()
    }
    const bases = () => basesOf(listing, context)
    if (await isMediaList(file, AUDIO, storage, isChosen ? undefined : bases)) return isAllowed()
    const column = await findMediaColumn(file, AUDIO, bases, context)
    return column !== undefined && (isChosen || !(await isFeatureTable(file, column, context))) && isAllowed()
  },
  recognizesOtherwise: holdsSounds,
  index: (listing, context) => indexMedia(listing, AUDIO, context),
  open: (index, storage) => openMedia(index, AUDIO, storage)
}

/** Returns whether a listing has many sound files. Each may come with a transcript and other annotations. */
export function holdsSounds({ files }: Listing): boolean {
  return 4 * files.filter(file => AUDIO.isName(file.name)).length > files.filter(file => !isAuxiliary(file)).length
}

async function indexMedia(
  listing: Listing,
  medium: Medium,
  context: IndexContext & InferenceHints
): Promise<{ train: SplitIndex<MediaDetails>; test?: SplitIndex<MediaDetails> }> {
  const { options } = context
  const [first] = listing.files
  if (listing.kind === 'file' && first !== undefined && !medium.isName(first.name)) {
    const bases = basesOf(listing, context)
    // The label of a list is always called `label`, so only a table can have one with another name.
    const namesLabel = [...options.peek('label'), ...(context.modelColumns ?? [])].some(name => name !== 'label' && name !== medium.field)
    const isList = !(medium === AUDIO && namesLabel) && (await isMediaList(first, medium, context.storage))
    const column = isList ? undefined : await findMediaColumn(first, medium, () => bases, context)
    if (column !== undefined) return { train: indexTable(await readMediaTable(first, column, context), medium, context) }
    return { train: indexMediaList(await readMediaList(first, medium, bases, context), context) }
  }
  const tables = await readMetadata(listing, medium, context)
  if (tables !== undefined) {
    return { train: indexTable(tables.train, medium, context), ...(tables.test && { test: indexTable(tables.test, medium, context) }) }
  }
  if (context.labelsOptional && !hasClassFolders(listing, medium, context.modelClasses)) {
    return { train: indexUnlabelled(listing, medium, context) }
  }
  const found = listMediaFolder(listing, medium, context)
  if (context.split !== 'test') checkTrainingClasses(found.train)
  const holdsOut = options.has('test-fraction') || options.has('validation')
  const hasTest = found.test !== undefined || options.has('test-data') || (holdsOut && !context.alwaysHoldsOutTenth)
  const needsTest = !hasTest && !context.newData
  const { train, test } = needsTest ? holdOutEveryTenth(found.train, context) : found
  // Predictions are listed in the order of the files, unless the shuffled ids decide which samples are held out.
  const shuffled = !context.labelsOptional || holdsOut
  return {
    train: indexMediaList(train, context, shuffled),
    ...(test && { test: { ...indexMediaList(test, context, shuffled), isHeldOut: needsTest } })
  }
}

function openMedia({ files, details }: SplitIndex<MediaDetails>, { field }: Medium, storage: Storage): RecordReader {
  return {
    describe: id => files[id]!.displayName,
    async read(ids, fields, signal) {
      const readFile = (id: number) => storage.read(files[id]!, 0, files[id]!.size, { signal })
      const columns = Object.entries(details.columns).filter(([name]) => fields.includes(name))
      return {
        ...Object.fromEntries(columns.map(([name, values]) => [name, Array.from(ids, id => values[id]!)])),
        ...(fields.includes(field) && { [field]: await Promise.all(Array.from(ids, readFile)) })
      }
    }
  }
}

/**
 * Returns the id of each file of a list. Class folders are listed one class after another, so their ids are shuffled. A partial
 * evaluation then covers all classes.
 */
export function mediaIds(count: number, classes: string[] | undefined): Uint32Array {
  return classes === undefined ? new Uint32Array(count).map((_, id) => id) : sampleOrder(count, 'images', 0)
}

/** Says why a file cannot be a sample, judging by its size. */
function sizeProblem({ size }: FileEntry, { maxBytes }: Medium): string | undefined {
  if (size === 0) return 'it is empty or a broken link'
  return size > maxBytes ? `its ${size} bytes exceed the limit of ${maxBytes}` : undefined
}

/** Returns the folders that the paths in a list may start from. */
export function basesOf(listing: Listing, { options, split }: IndexContext): string[] {
  const root = (split === 'test' ? options.text('test-root') : undefined) ?? options.text('root')
  // An empty base leaves a path relative, so that the storage looks for it in the data roots or the working directory.
  return root ? [root] : [...foldersAbove(listing), ...(isRemote(listing.base) ? [] : [''])]
}

/** Subfolders are classes if all samples are in them, or if one is named after a class of the model. */
function hasClassFolders({ kind, files }: Listing, medium: Medium, modelClasses: string[] = []): boolean {
  const folders = new Set(files.filter(file => medium.isName(file.name)).map(file => posix.dirname(file.name)))
  return kind !== 'file' && (!folders.has('.') || modelClasses.some(name => folders.has(name)))
}

function indexUnlabelled({ files, displayName }: Listing, medium: Medium, context: IndexContext): SplitIndex<MediaDetails> {
  const others = files.filter(file => !medium.isName(file.name))
  noteOtherFiles(others, medium, context)
  const samples = files.filter(file => medium.isName(file.name)).map(file => ({ file, label: -1 }))
  const index = indexMediaList({ medium, displayName, samples }, context)
  return { ...index, fields: index.fields.filter(field => field.role === 'input') }
}

function hasUsableSize(file: FileEntry, medium: Medium, { bad }: IndexContext): boolean {
  const problem = sizeProblem(file, medium)
  if (problem !== undefined) bad(`${file.displayName}: ${problem}`)
  return problem === undefined
}

function inputField({ field }: Medium): Field {
  return { name: field, type: field, role: 'input' }
}

function indexTable({ rows: all, fields, sources }: MediaTable, medium: Medium, context: IndexContext): SplitIndex<MediaDetails> {
  const rows = all.filter(row => hasUsableSize(row, medium, context))
  const columns = Object.fromEntries(fields.map(({ name }) => [name, rows.map(row => row.cells[name] ?? null)]))
  const files = rows.map(({ cells: _, ...file }) => file)
  return { count: rows.length, fields: [inputField(medium), ...fields], files: [...files, ...sources], details: { columns } }
}

export function indexMediaList(list: MediaList, context: IndexContext, shuffled = true): SplitIndex<MediaDetails> {
  const { medium } = list
  const samples = list.samples.filter(({ file }) => hasUsableSize(file, medium, context))
  if (samples.length === 0) {
    throw new MalformedError(`none of the ${medium.noun}s of '${list.displayName}' can be read: they are empty or too large`)
  }
  const files = new Array<FileEntry>(samples.length)
  const labels = new Int32Array(samples.length)
  for (const [i, id] of mediaIds(samples.length, shuffled ? list.classes : undefined).entries()) {
    files[id] = samples[i]!.file
    labels[id] = samples[i]!.label
  }
  const names = list.classes
  const source = list.source?.name ?? 'the names of the folders'
  return {
    count: samples.length,
    fields: [
      inputField(medium),
      { name: 'label', type: 'number', elements: 'integer', role: 'label', classes: names ? { count: names.length, names } : {}, source }
    ],
    files: list.source === undefined ? files : [...files, list.source],
    details: { columns: { label: labels } }
  }
}
