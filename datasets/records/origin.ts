// Says which files of a folder were joined into each split, and where the labels came from.
import { listNames } from '../formats/tables/common.ts'
import type { Field, IndexContext, SplitIndex } from '../formats/types.ts'
import { printable } from '../options.ts'
import type { DataOrigin } from '../types.ts'
import type { IndexedSplit } from './find-splits.ts'

const LISTED_FILES = 3
/** The formats in which each file has samples of its own with the same columns. */
const JOINED_FORMATS = ['csv', 'json', 'xlsx', 'parquet', 'arrow', 'tfrecord', 'sequencefile']

export function originOf(train: IndexedSplit, test: IndexedSplit, labels: Field[]): DataOrigin {
  const filesOf = ({ files }: SplitIndex) => ({ count: files.length, first: firstNames(files.map(file => file.name)) })
  const source = labels[0]?.source
  return {
    train: filesOf(train.index),
    ...(test.index !== train.index && { test: filesOf(test.index) }),
    ...(source && { labels: source })
  }
}

/** Warns of a split whose files are not named like the parts of one table, because they may be copies or different tables. */
export function noteUnlikeParts({ format, index }: IndexedSplit, { note }: IndexContext): void {
  if (!JOINED_FORMATS.includes(format)) return
  const withoutNumbers = (name: string) => name.replace(/=[^/]*\//g, '=/').replace(/[\da-f-]{8,}|\d+/gi, '0')
  const kinds = [...Map.groupBy(index.files, file => withoutNumbers(file.name)).values()]
  if (kinds.length < 2) return
  const examples = kinds.map(([first, second]) => `${printable(first.name)}${second === undefined ? '' : ' and others like it'}`)
  note(`one split is joined from ${listNames('kind', examples).replace(':', ' of files:')}; if they do not belong together, name only some`)
}

function firstNames(names: string[]): string[] {
  return [...new Set(names)].sort().slice(0, LISTED_FILES)
}
