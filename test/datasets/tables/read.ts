// Reads every record of a file or folder through one format, for the tests of the table formats.
import { resolveTables } from '../../../datasets/formats/tables/table-folders.ts'
import type { Columns, Field, Format, SplitIndex, Value } from '../../../datasets/formats/types.ts'
import { UriOptions } from '../../../datasets/options.ts'
import { createStorage } from '../../../datasets/storage/index.ts'

export interface ReadSplit {
  index: SplitIndex
  fields: Record<string, Field>
  /** The values of each column in the form of {@link plain}. */
  columns: Record<string, unknown[]>
  describe(id: number): string
}

/** Converts a value to what Python's `json` writes for it: null if it is missing, nested lists for an array, and hex digits for bytes. */
export function plain(value: Value): unknown {
  if (value === null || typeof value !== 'object') return Number.isNaN(value) ? null : value
  if (value instanceof Uint8Array) return Buffer.from(value).toString('hex')
  const { data, shape } = value
  const size = data.length / shape[0]
  const items: unknown[] = []
  for (let i = 0; i < shape[0]; i++) {
    items.push(plain(shape.length === 1 ? data[i] : { data: data.subarray(i * size, (i + 1) * size), shape: shape.slice(1) }))
  }
  return items
}

/** @param query - the options, as in a URI */
export async function readAll<Details>(format: Format<Details>, path: string, query = '') {
  const storage = createStorage()
  const [notes, bad]: string[][] = [[], []]
  const read = async (index: SplitIndex<Details>): Promise<ReadSplit> => {
    const reader = await format.open(structuredClone(index), storage)
    const names = index.fields.map(field => field.name)
    const blocks: (Columns | undefined)[] = []
    try {
      // Reading backwards shows that a block does not depend on the ones before it.
      for (let block = (index.blocks?.length ?? 0) - 1; block >= 0; block--) blocks.unshift(await reader.readBlock?.(block, names))
    } finally {
      await reader.close?.()
    }
    const columns = Object.fromEntries(names.map(name => [name, blocks.flatMap(block => Array.from(block?.[name] ?? [], plain))]))
    return {
      index,
      fields: Object.fromEntries(index.fields.map(field => [field.name, field])),
      columns,
      describe: id => reader.describe(id)
    }
  }
  try {
    const options = new UriOptions(new URLSearchParams(query), path)
    const context = { storage, options, note: (note: string) => notes.push(note), bad: (problem: string) => bad.push(problem) }
    const { listing } = await resolveTables(await storage.list(path), storage)
    const { train, test } = await format.index(listing, context)
    return { ...(await read(train)), test: test && (await read(test)), notes, bad }
  } finally {
    await storage.close()
  }
}
