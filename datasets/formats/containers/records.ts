// Builds the index of scanned shards and reads samples through it. Samples are read one by one unless a file is compressed in blocks.
import { MalformedError } from '../../../common/index.ts'
import { intervalAt, offsetsOf } from '../../block-order.ts'
import type { FileEntry, Storage } from '../../storage/types.ts'
import { BLOCK_BYTES } from '../tables/common.ts'
import type { Columns, Field, RecordReader, SplitIndex, Value } from '../types.ts'
import { Cursor, gunzipFile } from './cursor.ts'
import { describePosition, type Shard } from './scan.ts'
import { addField, conform } from './schema.ts'
import type { Container, Sample } from './types.ts'

export interface ShardDetails<Header> {
  /** Shard i is file i of the index. */
  shards: { gzip: boolean; header: Header; count: number }[]
  offsets: Float64Array
  lengths: Uint32Array
  slots: Uint32Array
  /** The columns that are read from the index instead of the files. */
  labels: Map<string, Value[]>
}

export type ShardIndex<Header> = SplitIndex<ShardDetails<Header>>

/** Builds the index of the training split and, if there is one, of the test split. A field has the same type in both. */
export function indexShards<Header>(splits: Shard<Header>[][]): { train: ShardIndex<Header>; test?: ShardIndex<Header> } {
  const all = splits.flat()
  const fields = new Map<string, Field>()
  for (const shard of all) for (const field of shard.fields.values()) addField(fields, field)
  for (const [name, facts] of all.flatMap(shard => [...shard.facts])) Object.assign(fields.get(name) ?? {}, facts)
  const [train, test] = splits.map(shards => {
    const present = [...fields.values()].filter(({ name }) => shards.some(shard => shard.fields.has(name)))
    return indexSplit(shards, present)
  })
  return { train: train!, ...(test && test.count > 0 && { test }) }
}

function indexSplit<Header>(shards: Shard<Header>[], fields: Field[]): ShardIndex<Header> {
  const isKept = ({ name, type }: Field) => (type === 'number' || type === 'string') && shards.some(shard => shard.labels.has(name))
  const column = (field: Field) =>
    shards.flatMap(({ offsets, labels }) => offsets.map((_, row) => conform(labels.get(field.name)?.[row], field)))
  const details: ShardDetails<Header> = {
    shards: shards.map(({ gzip, header, offsets }) => ({ gzip, header, count: offsets.length })),
    offsets: Float64Array.from(shards.flatMap(shard => shard.offsets)),
    lengths: Uint32Array.from(shards.flatMap(shard => shard.lengths)),
    slots: Uint32Array.from(shards.flatMap(shard => shard.slots)),
    labels: new Map(fields.filter(isKept).map(field => [field.name, column(field)]))
  }
  const hasBlocks = shards.some(shard => shard.gzip) || details.slots.some(slot => slot > 0)
  return {
    count: details.offsets.length,
    fields,
    files: shards.map(shard => shard.file),
    ...(hasBlocks && { blocks: shards.flatMap(blocksOf) }),
    bytes: shards.reduce((sum, shard) => sum + shard.bytes, 0),
    details
  }
}

/** Returns the number of samples in each block of a shard. A block consists of whole units, and a gzipped file is one block. */
function blocksOf({ gzip, offsets, bytes }: Shard<unknown>): number[] {
  const wanted = gzip ? offsets.length : (offsets.length * BLOCK_BYTES) / bytes
  const blocks: number[] = []
  for (let first = 0, row = 1; row <= offsets.length; row++) {
    const isFull = row - first >= wanted || (!gzip && offsets[row]! - offsets[first]! >= 2 * BLOCK_BYTES)
    if (row < offsets.length && (!isFull || offsets[row] === offsets[row - 1])) continue
    blocks.push(row - first)
    first = row
  }
  return blocks
}

export function openShards<Header>(container: Container<Header>, index: ShardIndex<Header>, storage: Storage): RecordReader {
  const { shards, offsets, lengths, slots, labels } = index.details
  const shardStarts = offsetsOf(shards.map(shard => shard.count))
  const blockStarts = offsetsOf(index.blocks ?? [])
  const fileOf = (id: number): FileEntry => index.files[intervalAt(shardStarts, id)]!
  const describe = (id: number) => describePosition(fileOf(id), offsets[id]!, slots[id]!)

  /** Reads the samples from `first` up to, but not including, `end`. They are in one file. */
  const readRange = async (first: number, end: number, signal?: AbortSignal): Promise<Sample[]> => {
    const { gzip, header } = shards[intervalAt(shardStarts, first)]!
    const [start, stop] = [offsets[first]!, offsets[end - 1]! + lengths[end - 1]!]
    const bytes = gzip
      ? (await gunzipFile(storage, fileOf(first), signal)).subarray(start, stop)
      : await storage.read(fileOf(first), start, stop - start, { signal })
    const found: Sample[] = []
    const changed = (why: string) => new MalformedError(`${describe(first + found.length)}: ${why}; the file changed after it was indexed`)
    try {
      for await (const { offset, samples } of container.units(Cursor.ofBytes(bytes, start), header)) {
        for (let id = first + found.length; id < end && offsets[id] === offset; id++) {
          const sample = samples[slots[id]!] ?? 'the record is missing'
          if (typeof sample === 'string') throw new MalformedError(sample)
          found.push(sample)
        }
      }
    } catch (error) {
      throw error instanceof MalformedError ? changed(error.message) : error
    }
    if (found.length < end - first) throw changed('the record is missing')
    return found
  }

  const toColumns = async (ids: number[], names: string[], read: () => Promise<Sample[]>): Promise<Columns> => {
    const samples = names.every(name => labels.has(name)) ? [] : await read()
    const column = (field: Field): Value[] => {
      const kept = labels.get(field.name)
      return kept ? ids.map(id => kept[id]!) : samples.map(sample => detached(conform(sample.get(field.name), field)))
    }
    return Object.fromEntries(index.fields.filter(field => names.includes(field.name)).map(field => [field.name, column(field)]))
  }

  return {
    describe,
    read(ids, names, signal) {
      const list = Array.from(ids)
      return toColumns(list, names, async () => (await Promise.all(list.map(id => readRange(id, id + 1, signal)))).flat())
    },
    readBlock(block, names, signal) {
      const [first, end] = [blockStarts[block]!, blockStarts[block + 1]!]
      const ids = Array.from({ length: end - first }, (_, i) => first + i)
      return toColumns(ids, names, () => readRange(first, end, signal))
    }
  }
}

/** Copies bytes out of a much larger buffer, which would otherwise stay in memory and be cloned for every decode worker. */
function detached(value: Value): Value {
  if (value instanceof Uint8Array) return value.buffer.byteLength > 2 * value.length ? new Uint8Array(value) : value
  if (value === null || typeof value !== 'object' || !(value.data instanceof Uint8Array)) return value
  return { data: detached(value.data) as Uint8Array, shape: value.shape }
}
