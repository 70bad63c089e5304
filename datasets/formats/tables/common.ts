// What the readers of Parquet, CSV and JSON Lines have in common.
import pLimit from 'p-limit'
import { MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import type { FileEntry, Listing } from '../../storage/types.ts'
import type { Field, IndexContext } from '../types.ts'

/** The memory that a decoded block should take. */
export const BLOCK_BYTES = 2 ** 23

/** Formats a count with its noun, as in `1 row` and `2 rows`. */
export function counted(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? '' : 's'}`
}

/** Formats a count with the first few items, as in `2 columns: 'a', 'b'`. */
export function listNames(noun: string, items: string[]): string {
  return `${counted(items.length, noun)}: ${items.slice(0, 5).join(', ')}${items.length > 5 ? ', …' : ''}`
}

/** Quotes a name or value from a file for a message. */
export function quote(text: string): string {
  return `'${printable(text.length > 60 ? `${text.slice(0, 60)}…` : text)}'`
}

/** Returns the shape that covers both shapes, with −1 where they differ. */
export function mergeShapes(first: number[], second: number[]): number[] {
  return first.map((size, axis) => (size === second[axis] ? size : -1))
}

/**
 * Reads the files of each split, several at a time. A malformed file is reported as bad and left out.
 *
 * @throws MalformedError if no file of the first split can be read
 */
export async function readEach<T>(
  splits: FileEntry[][],
  read: (file: FileEntry) => Promise<T>,
  context: IndexContext,
  concurrency = 16
): Promise<T[][]> {
  const limit = pLimit(concurrency)
  const total = splits.flat().length
  let done = 0
  const attempt = async (file: FileEntry): Promise<T | MalformedError> => {
    try {
      return await read(file)
    } catch (error) {
      if (error instanceof MalformedError) return error
      limit.clearQueue()
      throw error
    } finally {
      context.onProgress?.(++done, total)
    }
  }
  const results = await Promise.all(splits.map(files => limit.map(files, attempt)))
  const [first] = results
  if (first.every(result => result instanceof MalformedError)) {
    throw first.length === 1
      ? first[0]
      : new MalformedError(
          `could not read ${listNames(
            'file',
            first.map(error => error.message)
          )}`
        )
  }
  for (const result of results.flat()) if (result instanceof MalformedError) context.bad(result.message)
  return results.map(split => split.filter((result): result is Awaited<T> => !(result instanceof MalformedError)))
}

export function noRecords(listing: Listing, problem?: string): MalformedError {
  return new MalformedError(`'${listing.displayName}' contains no rows of data${problem ? ` that can be read (${problem})` : ''}`)
}

/** Reports the columns that only some files of a split have. */
export function noteAbsentColumns<File extends { entry: FileEntry }>(
  fields: Field[],
  files: File[],
  has: (file: File, name: string) => boolean,
  context: IndexContext
): void {
  const absent = fields.flatMap(({ name }) => {
    const without = files.filter(file => !has(file, name))
    return without.length === 0
      ? []
      : [`${quote(name)} (not in ${without[0].entry.displayName}${without.length > 1 ? ` and ${without.length - 1} more` : ''})`]
  })
  if (absent.length > 0)
    context.note(`values count as missing where a file does not have the column, which affects ${listNames('column', absent)}`)
}
