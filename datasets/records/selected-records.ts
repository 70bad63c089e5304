import type { TrainingRecords } from '../encodings/types.ts'
import type { Columns, Field, Value } from '../formats/types.ts'
import { throwIfAborted } from '../pace.ts'
import { type Selection, selectedBefore, sourceId } from '../selection.ts'
import { bytesOf, type RecordSource } from './record-source.ts'

/** A sample for statistics reads about this many bytes at most. */
const SAMPLE_BYTES = 64 * 2 ** 20
/** A scan reads this many blocks ahead, which hides the latency of remote storage. */
const SCAN_AHEAD = 4
/** A scan of single records reads this many bytes, or this many records, at a time. */
const SCAN_BYTES = 8 * 2 ** 20
const SCAN_RECORDS = 16_384

/** Some records with their ids in the source. */
export interface Chunk {
  ids: Uint32Array
  columns: Columns
}

/** The records of one split, for the passes over the data that precede training. All ids are those of the source. */
export class SelectedRecords implements TrainingRecords {
  readonly source: RecordSource
  readonly selection: Selection
  readonly #signal: AbortSignal | undefined

  constructor(source: RecordSource, selection: Selection, signal?: AbortSignal) {
    this.source = source
    this.selection = selection
    this.#signal = signal
  }

  get count(): number {
    return this.selection.count
  }

  get fields(): Field[] {
    return this.source.index.fields
  }

  describe(id: number): string {
    return this.source.describe(id)
  }

  async sample(fields: string[], limit: number): Promise<Chunk> {
    const { index, blockStarts } = this.source
    const share = Math.min(1, SAMPLE_BYTES / Math.max(1, bytesOf(index)))
    if (blockStarts === undefined || share === 1) {
      const ids = this.#spread(0, this.count, Math.min(limit, Math.ceil(index.count * share)))
      return { ids, columns: await this.source.read(ids, fields, this.#signal) }
    }
    const blocks = blockStarts.length - 1
    const taken = Math.min(blocks, limit, Math.max(2, Math.floor(blocks * share)))
    const chosen = Array.from({ length: taken }, (_, i) => Math.floor(((i + 0.5) * blocks) / taken))
    const chunks = await Promise.all(chosen.map(block => this.#fromBlock(block, fields, Math.floor(limit / taken))))
    return {
      ids: Uint32Array.from(chunks.flatMap(chunk => [...chunk.ids])),
      columns: Object.fromEntries(fields.map(field => [field, chunks.flatMap(chunk => Array.from(chunk.columns[field]!))]))
    }
  }

  /** Yields all records in order. */
  async *scan(fields: string[]): AsyncGenerator<Chunk> {
    const { index, blockStarts } = this.source
    // A scan of the labels alone reads little, however large the samples are.
    const small = fields.every(name => index.fields.some(field => field.name === name && ['number', 'string'].includes(field.type)))
    const step = small ? SCAN_RECORDS : Math.min(SCAN_RECORDS, Math.ceil((SCAN_BYTES * index.count) / Math.max(1, bytesOf(index))))
    const parts = blockStarts === undefined ? Math.ceil(this.count / step) : blockStarts.length - 1
    const read = async (part: number): Promise<Chunk> => {
      if (blockStarts !== undefined) return await this.#fromBlock(part, fields)
      const ids = this.#spread(part * step, Math.min(this.count, (part + 1) * step))
      return { ids, columns: await this.source.read(ids, fields, this.#signal) }
    }
    const ahead: Promise<Chunk>[] = []
    for (let next = 0; next < parts || ahead.length > 0;) {
      throwIfAborted(this.#signal, 'reading the dataset')
      while (next < parts && ahead.length < SCAN_AHEAD) {
        const chunk = read(next++)
        // The error is thrown when the chunk's turn comes, unless an earlier one ends the scan.
        chunk.catch(() => {})
        ahead.push(chunk)
      }
      yield await ahead.shift()!
    }
  }

  async #fromBlock(block: number, fields: string[], limit?: number): Promise<Chunk> {
    const [first, end] = this.source.blockStarts!.slice(block, block + 2) as [number, number]
    const ids = this.#spread(selectedBefore(this.selection, first), selectedBefore(this.selection, end), limit)
    const columns = await this.source.scanBlock(block, fields, this.#signal)
    if (ids.length === end - first) return { ids, columns }
    const pick = (field: string): Value[] => Array.from(ids, id => columns[field]![id - first]!)
    return { ids, columns: Object.fromEntries(fields.map(field => [field, pick(field)])) }
  }

  /** Returns the source ids of up to `limit` records between two indices of the selection, one from each of equal stretches. */
  #spread(start: number, end: number, limit = end - start): Uint32Array {
    const count = Math.min(limit, end - start)
    const edge = (i: number) => start + Math.floor((i * (end - start)) / count)
    const ids = new Uint32Array(count)
    // The position within a stretch varies, because the records may cycle through the classes.
    for (let i = 0; i < count; i++) ids[i] = sourceId(this.selection, edge(i) + (((i * 40_503) >>> 4) % (edge(i + 1) - edge(i))))
    return ids
  }
}
