import { InvalidParametersError } from '../../common/index.ts'
import { printable } from '../options.ts'
import type { FileEntry, Listing } from '../storage/types.ts'
import { checkShards } from './shards.ts'
import type { IndexContext } from './types.ts'

/** The words that mark each split in a path. If there are both validation and test files, the test files are left for the final test. */
const SPLIT_WORDS = { train: /^train(ing)?$/, validation: /^(val|valid|validation|dev|eval)$/, test: /^(test|testing|t10k)$/ }

/** A partition folder, such as `mode=train/`. Its value names a split only if its key is one of `SPLIT_KEY`. */
const PARTITION = /(?<=^|\/)([^/=]+)=([^/]*)\//g
const SPLIT_KEY = /^((.*[_-])?split([_-]?name)?|(sub|data_?)?set|partition)$/i

export type SplitName = keyof typeof SPLIT_WORDS

/** Returns the split that a path names, as in `seg_train/a.jpg` or `data/test-00000-of-00002.parquet`. The outermost name decides. */
export function splitOf(path: string): SplitName | undefined {
  const named = path.replace(PARTITION, (_, key, value) => (SPLIT_KEY.test(key) ? `${value}/` : ''))
  for (const word of named.toLowerCase().split(/[^a-z0-9]+|(?<=[a-z]{2})(?=\d)/)) {
    for (const [split, pattern] of Object.entries(SPLIT_WORDS)) if (pattern.test(word)) return split as SplitName
  }
  return undefined
}

/** Returns whether a file is a by-product of the program that wrote a folder, such as Spark's `_SUCCESS`, or is documentation. */
export function isAuxiliary({ name }: FileEntry): boolean {
  return /(^|\/)(_[^/]*|__MACOSX\/.*|_temporary\/.*|readme[^/]*|licen[cs]e[^/]*|dataset_infos?\.json|state\.json|thumbs\.db|desktop\.ini)$/i.test(
    name
  )
}

/**
 * Selects the files of a format from a listing and divides them into splits by their paths. If no path names a training split, all files
 * form one split. Files that are left out are reported.
 *
 * @param matches - returns whether a file belongs to the format; a single file that the user named always does
 */
export function splitFiles(
  listing: Listing,
  matches: (file: FileEntry) => boolean,
  context: Pick<IndexContext, 'note' | 'useNewTableRule'>
): { train: FileEntry[]; test?: FileEntry[] } {
  if (listing.kind === 'file') return { train: listing.files }
  const candidates = listing.files.filter(file => !isAuxiliary(file))
  const files = candidates.filter(matches)
  if (files.length === 0) throw new InvalidParametersError(`'${listing.displayName}' contains no files of that format`)
  noteIgnored(
    candidates.filter(file => !matches(file)),
    'of another format',
    context
  )
  // Table rules 1 take any partition's key or value for a split.
  const asWords = ({ name }: FileEntry) => name.replaceAll('=', '-')
  const isAsReleased = files.some(file => splitOf(asWords(file)) !== splitOf(file.name)) && context.useNewTableRule?.() === false
  const splits = divideBySplit(files, isAsReleased ? asWords : file => file.name, context)
  checkShards([...splits.train, ...(splits.test ?? [])], listing, context)
  noteSplitLikePartitions(splits.train, context)
  return splits
}

/** Divides files into splits by the path that `pathOf` returns for each, and reports those that belong to neither. */
export function divideBySplit<File extends FileEntry>(
  files: File[],
  pathOf: (file: File) => string,
  context: Pick<IndexContext, 'note'>
): { train: File[]; test?: File[] } {
  const bySplit = Map.groupBy(files, file => file.split ?? splitOf(pathOf(file)))
  const heldOut = bySplit.has('validation') ? 'validation' : 'test'
  const training = bySplit.has('train') ? 'train' : undefined
  const [train, test] = [bySplit.get(training), bySplit.get(heldOut)]
  if (train === undefined) return { train: files }
  const unused = [...bySplit].flatMap(([split, others]) => (split === training || split === heldOut ? [] : others))
  noteIgnored(unused, `in neither the training nor the ${heldOut} split`, context)
  return { train, ...(test && { test }) }
}

/** Reports a partition column that may have been meant as the split, because it has values such as `train` and `test`. */
function noteSplitLikePartitions(files: FileEntry[], { note }: Pick<IndexContext, 'note'>): void {
  const folders = files.flatMap(file => [...file.name.matchAll(PARTITION)])
  for (const [key, matches] of Map.groupBy(folders, ([, key]) => key!)) {
    const splits = new Set(matches.map(([, , value]) => splitOf(value!)))
    if (!splits.has('train') || !(splits.has('test') || splits.has('validation'))) continue
    note(
      `the folders named ${printable(key)}=… are read as a column, not as splits; ` +
        'to use them as splits, name one with --data and one with --test-data'
    )
  }
}

/** @throws InvalidParametersError if the user named one file, but the format needs several */
export function checkIsFolder({ kind, displayName }: Listing): void {
  if (kind === 'file') throw new InvalidParametersError(`'${displayName}' is not a folder; specify the folder that contains the files`)
}

/** Reports files that a dataset does not use, with their number and the first few names. */
export function noteIgnored(files: FileEntry[], why: string, context: Pick<IndexContext, 'note'>): void {
  if (files.length === 0) return
  const names = files.slice(0, 3).map(file => file.displayName)
  const count = files.length === 1 ? '1 file that is' : `${files.length} files that are`
  context.note(`skipped ${count} ${why}: ${names.join(', ')}${files.length > names.length ? ', …' : ''}`)
}
