// Selects the files of a folder that the Hugging Face `datasets` library wrote. Beside its data, such a folder collects the results of
// `map` and `filter`, and the shards and splits of earlier saves.
import { posix } from 'node:path'
import { z } from 'zod'
import { MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import type { FileEntry, Listing } from '../../storage/types.ts'
import { noteIgnored } from '../split-files.ts'
import type { IndexContext } from '../types.ts'

const MAX_JSON_BYTES = 2 ** 24
const stateSchema = z.object({ _data_files: z.array(z.object({ filename: z.string() })) })
const dictionarySchema = z.object({ splits: z.array(z.string()) })
const CACHE_FILE = /(^|\/)cache-[\da-f]{16}[^/]*\.arrow$/

/**
 * Returns the listing with only the Arrow files that `state.json` and `dataset_dict.json` name, where there are such files.
 *
 * @throws MalformedError if one of those is damaged, or a file that it names is missing
 */
export async function withSavedFiles(listing: Listing, context: IndexContext): Promise<Listing> {
  if (listing.kind === 'file') return listing
  const names = new Set(listing.files.map(file => file.name))
  const unused = new Set(listing.files.filter(file => CACHE_FILE.test(file.name)))
  if (unused.size === listing.files.length) return listing
  const read = async <T>(file: FileEntry, schema: z.ZodType<T>): Promise<T | undefined> => {
    const bytes = await context.storage.read(file, 0, Math.min(file.size, MAX_JSON_BYTES), { signal: context.signal })
    try {
      return schema.safeParse(JSON.parse(new TextDecoder().decode(bytes))).data
    } catch (cause) {
      throw new MalformedError(`${file.displayName} is not valid JSON; copy or save the dataset again`, { cause })
    }
  }
  /** Requires the files that `source` names, and leaves out the other Arrow files below its folder. */
  const keepOnly = (source: FileEntry, required: string[], keeps: (path: string) => boolean) => {
    const folder = source.name.slice(0, source.name.lastIndexOf('/') + 1)
    const missing = listing.kind === 'folder' ? required.find(path => !names.has(folder + path)) : undefined
    if (missing !== undefined)
      throw new MalformedError(`${source.displayName} needs ${printable(missing)}, which is missing; copy or save the dataset again`)
    for (const file of listing.files) if (file.name.startsWith(folder) && !keeps(file.name.slice(folder.length))) unused.add(file)
  }
  const named = (name: string) => listing.files.filter(file => posix.basename(file.name) === name && !unused.has(file))
  for (const file of named('dataset_dict.json')) {
    const splits = (await read(file, dictionarySchema))?.splits
    const states = splits?.map(split => `${split}/state.json`)
    if (splits && states) keepOnly(file, states, path => !path.includes('/') || splits.includes(path.split('/')[0]))
  }
  const isInsideDictionary = (file: FileEntry) => names.has(posix.join(posix.dirname(file.name), 'dataset_dict.json'))
  for (const file of named('state.json')) {
    const shards = (await read(file, stateSchema))?._data_files.map(({ filename }) => filename)
    // Of a Dataset and a DatasetDict that were saved to one folder, `load_from_disk` takes the Dataset.
    if (shards) keepOnly(file, shards, path => shards.includes(path) || (path.includes('/') && !isInsideDictionary(file)))
  }
  noteIgnored(
    [...unused].filter(file => file.name.endsWith('.arrow')),
    'not part of the saved dataset',
    context
  )
  return { ...listing, files: listing.files.filter(file => !unused.has(file) && posix.basename(file.name) !== 'dataset_dict.json') }
}
