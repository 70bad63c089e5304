import { intervalAt, offsetsOf } from '../../block-order.ts'
import { sampleSize } from '../../splits.ts'
import type { Columns, Field, NumberArray, RecordReader, SplitIndex, Value } from '../types.ts'
import { type ArraySplits, type Column, nameOf, rowCount, type StoredArray } from './columns.ts'

const BLOCK_BYTES = 8 * 2 ** 20

/** The shards of each field, in the order of the index's fields. */
export type ArrayIndex<A extends StoredArray> = SplitIndex<A[][]>

/** The values of some samples: all their numbers in row-major order, or one string or file for each. */
export type Rows = NumberArray | (string | Uint8Array)[]

/** How a format reads its arrays. */
export interface ArrayAccess<A extends StoredArray> {
  /** @param rows - positions on the first axis, in ascending order and without repeats */
  read(array: A, rows: number[], signal?: AbortSignal): Promise<Rows>
  close?(): Promise<void>
}

/**
 * Builds the index of each split.
 *
 * @param granularity - returns the number of samples of a shard that are best read together, or undefined if it has random access
 */
export async function indexSplits<A extends StoredArray>(
  { train, test, classList }: ArraySplits<A>,
  access: ArrayAccess<A>,
  granularity: (shard: A, shards: A[]) => number | undefined
): Promise<{ train: ArrayIndex<A>; test?: ArrayIndex<A> }> {
  const names = classList && ((await access.read(classList, range(0, classList.shape[0] ?? 0))) as string[])
  const named = (field: Field): Field =>
    names?.length && field.role === 'label' && field.type === 'number' && field.elements !== 'float'
      ? { ...field, classes: { names } }
      : field
  const index = (columns: Column<A>[]): ArrayIndex<A> => {
    const details = columns.map(column => column.shards)
    const count = rowCount(details[0]!)
    const rowBytes = details.reduce((sum, [shard]) => sum + shard!.rowBytes, 0)
    const inBlocks = details.filter(shards => shards.some(shard => granularity(shard, shards) !== undefined))
    const widest = inBlocks.sort((a, b) => b[0]!.rowBytes - a[0]!.rowBytes)[0]
    const blocks = widest?.flatMap(shard => blockSizes(shard.shape[0]!, granularity(shard, widest) ?? 1, rowBytes))
    const files = [...new Set([...details.flat(), ...(classList ? [classList] : [])].map(shard => shard.file))]
    return { count, fields: columns.map(column => named(column.field)), files, ...(blocks && { blocks }), bytes: count * rowBytes, details }
  }
  return { train: index(train), ...(test && { test: index(test) }) }
}

function blockSizes(count: number, step: number, rowBytes: number): number[] {
  const size = Math.max(1, step) * Math.max(1, Math.floor(BLOCK_BYTES / Math.max(1, step * rowBytes)))
  return Array.from({ length: Math.ceil(count / size) }, (_, i) => Math.min(size, count - i * size))
}

export function createReader<A extends StoredArray>({ fields, blocks, details }: ArrayIndex<A>, access: ArrayAccess<A>): RecordReader {
  const columns = fields.map((field, i) => ({ field, shards: details[i]!, starts: offsetsOf(details[i]!.map(shard => shard.shape[0]!)) }))
  const blockStarts = offsetsOf(blocks ?? [])

  const readColumn = async (name: string, ids: ArrayLike<number>, signal?: AbortSignal): Promise<Value[]> => {
    const { field, shards, starts } = columns.find(column => column.field.name === name)!
    const values = new Array<Value>(ids.length)
    const positions = range(0, ids.length).sort((a, b) => ids[a]! - ids[b]!)
    const reads = [...Map.groupBy(positions, position => intervalAt(starts, ids[position]!))].map(async ([shard, group]) => {
      const rows: number[] = []
      const slots = group.map(position => {
        const row = ids[position]! - starts[shard]!
        return (row === rows.at(-1) ? rows.length : rows.push(row)) - 1
      })
      const valueAt = splitRows(await access.read(shards[shard]!, rows, signal), field)
      for (let i = 0; i < group.length; i++) values[group[i]!] = valueAt(slots[i]!)
    })
    await Promise.all(reads)
    return values
  }
  const read = async (ids: ArrayLike<number>, names: string[], signal?: AbortSignal): Promise<Columns> =>
    Object.fromEntries(await Promise.all(names.map(async name => [name, await readColumn(name, ids, signal)])))

  return {
    read,
    readBlock: (block, names, signal) => read(range(blockStarts[block]!, blockStarts[block + 1]!), names, signal),
    describe(id) {
      const { shards, starts } = columns.find(column => column.field.role === 'input') ?? columns[0]!
      const shard = intervalAt(starts, id)
      const { part, ...array } = shards[shard]!
      return `${nameOf(array)}, sample ${id - starts[shard]!}`
    },
    close: async () => await access.close?.()
  }
}

function splitRows(rows: Rows, { shape }: Field): (index: number) => Value {
  if (Array.isArray(rows) || shape === undefined) return index => rows[index]!
  const size = sampleSize(shape)
  return index => ({ data: rows.subarray(index * size, (index + 1) * size), shape })
}

/** Divides ascending rows into runs that are read at once. A run may skip up to `gap` rows at a time, and spans at most `span` rows. */
export function toRuns(rows: number[], gap: number, span: number): { first: number; end: number; from: number; to: number }[] {
  const runs: ReturnType<typeof toRuns> = []
  for (let i = 0; i < rows.length; i++) {
    const [row, run] = [rows[i]!, runs.at(-1)]
    if (run === undefined || row - run.end > gap || row - run.first >= span) runs.push({ first: row, end: row + 1, from: i, to: i + 1 })
    else [run.end, run.to] = [row + 1, i + 1]
  }
  return runs
}

function range(start: number, end: number): number[] {
  const values = new Array<number>(end - start)
  for (let i = 0; i < values.length; i++) values[i] = start + i
  return values
}
