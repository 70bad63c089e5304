import { invariant } from '../../common/index.ts'
import { intervalAt, offsetsOf } from '../block-order.ts'
import type { Columns, RecordReader, SplitIndex, Value } from '../formats/types.ts'

const MIB = 2 ** 20
/** The memory of one shuffle window. It determines the sample order, so changing it would keep earlier runs from resuming in mid-epoch. */
const WINDOW_BYTES = 96 * MIB

/** Returns the approximate memory of all records of an index. */
export function bytesOf(index: SplitIndex): number {
  return index.bytes ?? index.files.reduce((sum, file) => sum + file.size, 0)
}

/** Returns the number of blocks in a shuffle window. A source that fits into two windows is shuffled as a whole. */
export function blocksPerWindow(index: SplitIndex): number {
  const blocks = Math.max(1, index.blocks?.length ?? 1)
  const bytes = bytesOf(index)
  return bytes <= 2 * WINDOW_BYTES ? blocks : Math.max(2, Math.floor((WINDOW_BYTES * blocks) / bytes))
}

/** Reads some fields of a split's records by id, whether the format reads single records or blocks. It caches the recent blocks. */
export class RecordSource {
  readonly index: SplitIndex
  /** The id of the first record of each block, followed by the number of records. */
  readonly blockStarts: number[] | undefined
  readonly #reader: RecordReader
  readonly #fields: string[]
  /** The cached blocks, with the least recently used one first. */
  readonly #blocks = new Map<number, Promise<Columns>>()
  readonly #capacity: number

  /** @param sequential - whether the records are read in order, so that a large source needs to cache only a few blocks */
  constructor(index: SplitIndex, reader: RecordReader, fields: string[], sequential = false) {
    this.index = index
    this.blockStarts = index.blocks && offsetsOf(index.blocks)
    this.#reader = reader
    this.#fields = fields
    const perWindow = blocksPerWindow(index)
    // The cache holds the current window and the next one.
    this.#capacity = sequential && bytesOf(index) > WINDOW_BYTES / 2 ? 2 : 2 * perWindow + 1
  }

  describe(id: number): string {
    return this.#reader.describe(id)
  }

  /** @param fields - a subset of the source's fields; other fields may be returned too */
  async read(ids: ArrayLike<number>, fields = this.#fields, signal?: AbortSignal): Promise<Columns> {
    const starts = this.blockStarts
    if (ids.length === 0) return Object.fromEntries(fields.map(field => [field, []]))
    if (starts === undefined) {
      invariant(this.#reader.read !== undefined, 'a format without blocks reads single records')
      return await this.#reader.read(ids, fields, signal)
    }
    const blockOf = new Int32Array(ids.length)
    const reads = new Map<number, Promise<Columns>>()
    for (let i = 0, block = -1; i < ids.length; i++) {
      // A scan asks for neighbouring records.
      if (block < 0 || ids[i]! < starts[block]! || ids[i]! >= starts[block + 1]!) {
        block = intervalAt(starts, ids[i]!)
        if (!reads.has(block)) reads.set(block, this.block(block))
      }
      blockOf[i] = block
    }
    const blocks = new Map(await Promise.all(Array.from(reads, async ([block, read]) => [block, await read] as const)))
    const gather = (field: string): Value[] => {
      const values = new Array<Value>(ids.length)
      for (let i = 0; i < ids.length; i++) values[i] = blocks.get(blockOf[i]!)![field]![ids[i]! - starts[blockOf[i]!]!]!
      return values
    }
    return Object.fromEntries(fields.map(field => [field, gather(field)]))
  }

  /** Reads the records of a preloaded split without waiting. */
  readNow(ids: ArrayLike<number>): Columns {
    invariant(this.#reader.readNow !== undefined, 'the records are preloaded')
    return this.#reader.readNow(ids, this.#fields)
  }

  /** Returns a block from the cache, or reads it. The read takes no signal, because several requests may share it. */
  block(block: number): Promise<Columns> {
    let columns = this.#blocks.get(block)
    this.#blocks.delete(block)
    if (columns === undefined) {
      columns = this.#readBlock(block, this.#fields)
      // The caller receives the error. Forgetting the block lets a later request try again.
      columns.catch(() => this.#blocks.delete(block))
    }
    this.#blocks.set(block, columns)
    if (this.#blocks.size > this.#capacity) this.#blocks.delete(this.#blocks.keys().next().value!)
    return columns
  }

  /** Reads some fields of a block in a pass over the whole source. The cache is used only if it can hold all blocks. */
  scanBlock(block: number, fields: string[], signal?: AbortSignal): Promise<Columns> {
    return this.#capacity >= this.index.blocks!.length ? this.block(block) : this.#readBlock(block, fields, signal)
  }

  async close(): Promise<void> {
    this.#blocks.clear()
    await this.#reader.close?.()
  }

  #readBlock(block: number, fields: string[], signal?: AbortSignal): Promise<Columns> {
    invariant(this.#reader.readBlock !== undefined, 'a format with blocks reads blocks')
    return this.#reader.readBlock(block, fields, signal)
  }
}
