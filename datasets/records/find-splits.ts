import { InvalidParametersError, invariant, NotFoundError, nearest } from '../../common/index.ts'
import { conversionCommand } from '../audio/sound.ts'
import { withDeclaredFiles } from '../formats/folders/dataset-card.ts'
import { withCommittedFiles } from '../formats/folders/uncommitted.ts'
import { checkOneVersion } from '../formats/folders/versions.ts'
import { formats } from '../formats/index.ts'
import { OTHER_AUDIO_NAME } from '../formats/media.ts'
import { holdsSounds } from '../formats/media-files.ts'
import { isLabelColumn } from '../formats/tables/label-column.ts'
import { resolveTables } from '../formats/tables/table-folders.ts'
import type { Field, Format, IndexContext, SplitIndex } from '../formats/types.ts'
import { isTarName } from '../formats/webdataset.ts'
import { printable, type UriOptions } from '../options.ts'
import type { DataStorage, Listing } from '../storage/index.ts'
import { BUILT_IN_NAMES, parseUri, type UriParts } from '../uri.ts'
import { type Preloaded, preloadedReader } from './preloaded.ts'
import { RecordSource } from './record-source.ts'

/** Files, and the name of their format if the user gave it. */
export interface Source {
  prefix: string | undefined
  listing: Listing
  /** What was left out of the listing. */
  notes: string[]
}

/** The index of a split and the name of the format that reads it. */
export interface IndexedSplit {
  format: string
  index: SplitIndex
  /** The records, if a preset has decoded them. The format's files are then not read again. */
  preloaded?: Preloaded
  /** The ids of the bad records, if a preset has checked all records. */
  badIds?: number[]
}

/** What to do about files that cannot be read as they are, by their extension. */
const CONVERSIONS: [RegExp, string][] = [
  [/\.(xls|xlsb|ods|numbers)$/i, 'save the sheet as CSV or .xlsx'],
  [/\.(zip|7z|rar|tgz|gz|bz2|xz|zst)$/i, 'unpack it first'],
  [/\.(orc|avro)$/i, 'convert it to Parquet'],
  [/\.(pt|pth|pkl|pickle|mat)$/i, 'save the arrays with numpy.savez']
]

export function formatNamed(name: string): Format {
  const format = formats.find(other => other.name === name)
  invariant(format !== undefined, `the format ${name} exists`)
  return format
}

/** Opens a split for reading the given fields. The other parameters are those of {@link RecordSource}. */
export async function openSource(split: IndexedSplit, storage: DataStorage, fields: string[], sequential = false): Promise<RecordSource> {
  const { format, index, preloaded } = split
  const reader = preloaded ? preloadedReader(index, preloaded) : await formatNamed(format).open(index, storage)
  return new RecordSource(index, reader, fields, sequential)
}

/**
 * Lists the files of the training data and, if it is given separately, of the test data. A path with a comma that does not exist as a whole
 * names the two splits.
 */
export async function listSources(uri: UriParts, options: UriOptions, storage: DataStorage, signal?: AbortSignal): Promise<Source[]> {
  const list = async ({ prefix, location }: Omit<UriParts, 'options'>): Promise<Source> => {
    if (prefix === undefined || formats.some(format => format.name === prefix))
      return { prefix, ...(await resolveTables(await storage.list(location, { signal }), storage, signal)) }
    // A file's name may contain a colon.
    return await list({ location: `${prefix}:${location}` })
  }
  const testData = options.text('test-data')
  if (testData !== undefined) {
    const test = parseUri(testData)
    if (test.options.length > 0) throw new InvalidParametersError('--test-data takes no options; those of --data apply to both splits')
    return [await list(uri), await list({ ...uri, ...test })]
  }
  try {
    return [await list(uri)]
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error
    const parts = uri.location.split(',')
    if (parts.length === 2 && !parts.includes('')) {
      options.imply('test-data', parts[1]!)
      return [await list({ ...uri, location: parts[0]! }), await list({ ...uri, location: parts[1]! })]
    }
    const known = uri.prefix === undefined ? BUILT_IN_NAMES : formats.map(format => format.name)
    const name = uri.prefix ?? uri.location
    if (known.includes(name) || !/^[\w-]+$/.test(name)) throw error
    const advice = nearest(name, known) || `; give a path or URL, or one of ${BUILT_IN_NAMES.join(', ')}`
    throw new NotFoundError(`unknown dataset '${printable(name)}': there is no such file or folder${advice}`, { cause: error })
  }
}

/** Recognizes the format of each source and indexes it. */
export async function indexSources(sources: Source[], context: IndexContext): Promise<{ train: IndexedSplit; test?: IndexedSplit }> {
  const found: ({ format: string } & Awaited<ReturnType<Format['index']>>)[] = []
  for (const { prefix, listing: whole, notes } of sources) {
    const listing = await withDeclaredFiles(await withCommittedFiles(whole, context), context)
    await checkOneVersion(listing, context)
    for (const note of notes) context.note(note)
    // An archive of images or sounds is read in place, like the folder that it was made from.
    const isMedium = prefix === 'images' || prefix === 'audio'
    const name = isMedium && listing.files.length > 0 && listing.files.every(isTarName) ? 'webdataset' : prefix
    const format =
      name === undefined ? await recognize(listing, found.length === 0 ? context : { ...context, split: 'test' }) : formatNamed(name)
    found.push({
      format: format.name,
      ...(await format.index(listing, found.length === 0 ? context : testContext(context, found[0]!)))
    })
  }
  const [first, last] = [found[0]!, found.at(-1)!]
  const test = found.length > 1 ? (last.test ?? last.train) : first.test
  return { train: { format: first.format, index: first.train }, ...(test && { test: { format: last.format, index: test } }) }
}

/** Returns how to read a folder's sound files, if another kind of file in it has decided its format. */
export function adviceOnSounds({ prefix, listing }: Source, format: string): string | undefined {
  if (prefix !== undefined || format === 'audio' || !holdsSounds(listing)) return undefined
  const path = printable(listing.displayName)
  return `'${path}' is read as ${format}; to read its sound files instead, write audio:${path}`
}

/** A column of text in the training data is text in separate test data too, even if that holds only values such as `007` or `NA`. */
function testContext(context: IndexContext, training: NonNullable<IndexContext['training']>): IndexContext {
  const { fields } = training.train
  const names = fields.map(field => field.name)
  const isCategory = ({ name, type }: Field) => type === 'string' && !isLabelColumn(name, names, context)
  const categories = new Set(context.options.has('tokenizer') ? [] : fields.filter(isCategory).map(field => field.name))
  const columnHint = context.columnHint ?? (name => (categories.has(name) ? { isVerbatim: true } : undefined))
  return { ...context, split: 'test', training, columnHint }
}

async function recognize(listing: Listing, context: IndexContext): Promise<Format> {
  const { files, displayName, kind } = listing
  if (files.every(file => file.size === 0)) {
    throw new InvalidParametersError(`'${printable(displayName)}' ${kind === 'file' ? 'is empty' : 'contains no data'}`)
  }
  for (const format of formats) if (await format.recognizes(listing, context.storage, context)) return format
  const fallback = formats.find(format => format.recognizesOtherwise?.(listing))
  if (fallback !== undefined) return fallback
  const sound = files.map(file => OTHER_AUDIO_NAME.exec(file.name)?.[1]).find(Boolean)
  const conversion =
    CONVERSIONS.find(([pattern]) => files.some(file => pattern.test(file.name)))?.[1] ??
    (sound && `convert sound files to WAV or FLAC with: ${conversionCommand(sound)}`)
  const example = kind === 'file' ? '' : `, which holds files such as ${printable(files[0]!.name)},`
  const advice = conversion ?? `name the format as in csv:PATH, with one of ${formats.map(format => format.name).join(', ')}`
  throw new InvalidParametersError(`the format of '${printable(displayName)}'${example} is not recognized; ${advice}`)
}
