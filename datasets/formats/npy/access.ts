import pLimit from 'p-limit'
import { sampleSize } from '../../splits.ts'
import type { FileEntry, Storage } from '../../storage/types.ts'
import type { StoredArray } from '../arrays/columns.ts'
import { type ArrayAccess, type Rows, toRuns } from '../arrays/reader.ts'
import { storedSource } from '../byte-source.ts'
import type { Member } from '../compression/zip.ts'
import { inflateMember, listMembers, memberSource } from './archive.ts'
import { decodeElements, elementsOf } from './elements.ts'
import { type NpyHeader, type NpyPart, readNpyHeader } from './header.ts'

const MIB = 2 ** 20
/** An array up to this size, such as the labels, is read at once and kept, as long as the kept arrays fit into the second limit. */
const SMALL_ARRAY_BYTES = 16 * MIB
const KEPT_BYTES = 64 * MIB
/** A compressed array has no random access, so it is held in memory. */
const MAX_INFLATED_BYTES = 1024 * MIB
/** Samples that are at most this far apart are read together, in ranges of a bounded size. */
const GAP_BYTES = 4096
const RANGE_BYTES = 8 * MIB
const CONCURRENT_READS = 32

export interface NpyArray extends StoredArray {
  header: Omit<NpyHeader, 'parts'>
  type: NpyPart
  /** The array's place in an archive. */
  entry?: Member
}

/** Returns the arrays in a `.npy` or `.npz` file. Each field of a structured array counts as one. */
export async function listArrays(file: FileEntry, storage: Storage, signal?: AbortSignal): Promise<NpyArray[]> {
  const source = storedSource(storage, file, signal)
  const zipped = file.size >= 22 && Buffer.from(await source.read(0, 2)).toString() === 'PK'
  const arrays: NpyArray[] = []
  for (const entry of zipped ? await listMembers(source) : [undefined]) {
    const { parts, ...header } = await readNpyHeader(entry === undefined ? source : memberSource(source, entry))
    const tooLarge = entry?.deflatedSize !== undefined && entry.size > MAX_INFLATED_BYTES
    const advice = 'is compressed and larger than 1 GiB; unzip the file, or write it with numpy.savez, so that it can be read in place'
    for (const type of parts) {
      const problem = type.problem ?? (tooLarge ? advice : undefined)
      arrays.push({
        file,
        ...(entry && { member: entry.name, entry }),
        ...(type.name !== undefined && { part: type.name }),
        shape: [...header.shape, ...type.shape],
        elements: elementsOf(type.dtype),
        rowBytes: sampleSize(header.shape.slice(1)) * type.bytes,
        ...(problem && { problem }),
        header,
        type
      })
    }
  }
  return arrays
}

/** Reads samples from NumPy arrays in place. */
export class NpyAccess implements ArrayAccess<NpyArray> {
  readonly #storage: Storage
  readonly #blocks: Set<NpyArray>
  readonly #limit = pLimit(CONCURRENT_READS)
  /** The elements of whole arrays, by header. The fields of a structured array share one header. */
  readonly #whole = new Map<NpyArray['header'], Promise<Uint8Array>>()
  /** The reads in progress, which the fields of a structured array share too. */
  readonly #reading = new Map<string, Promise<Uint8Array>>()
  #keptBytes = 0

  /** @param blocks - the arrays that need not be kept once they are decompressed, because the caller caches them as blocks */
  constructor(storage: Storage, blocks: NpyArray[] = []) {
    this.#storage = storage
    this.#blocks = new Set(blocks)
  }

  async read(array: NpyArray, rows: number[], signal?: AbortSignal): Promise<Rows> {
    const { shape, fortran, itemBytes } = array.header
    const { offset, bytes: partBytes, dtype } = array.type
    const items = sampleSize(shape.slice(1))
    const into = new Uint8Array(rows.length * items * partBytes)
    const whole = await this.#wholeArray(array)
    // In Fortran order, each position of a sample is a column of its own in the file.
    const [columns, perRow] = fortran ? [fortranPositions(shape.slice(1)), 1] : [[0], items]
    const stride = perRow * itemBytes
    const unbounded = Number.POSITIVE_INFINITY
    const runs = whole ? toRuns(rows, unbounded, unbounded) : toRuns(rows, GAP_BYTES / stride, RANGE_BYTES / stride)
    const copies = columns.flatMap((position, column) =>
      runs.map(async ({ first, end, from, to }) => {
        const [start, length] = [(column * shape[0]! + first) * stride, (end - first) * stride]
        const bytes = whole?.subarray(start, start + length) ?? (await this.#range(array, start, length, signal))
        for (let i = from; i < to; i++) {
          const [source, target] = [(rows[i]! - first) * stride + offset, (i * items + position) * partBytes]
          if (partBytes === itemBytes) copy(bytes, source, into, target, stride)
          else for (let k = 0; k < perRow; k++) copy(bytes, source + k * itemBytes, into, target + k * partBytes, partBytes)
        }
      })
    )
    await Promise.all(copies)
    return decodeElements(into.buffer, dtype)
  }

  #range({ file, entry, header, part }: NpyArray, start: number, length: number, signal?: AbortSignal): Promise<Uint8Array> {
    const offset = (entry?.offset ?? 0) + header.start + start
    if (part === undefined) return this.#limit(() => this.#storage.read(file, offset, length, { signal }))
    const key = `${offset} ${length} ${file.url}`
    const read = () => this.#limit(() => this.#storage.read(file, offset, length)).finally(() => this.#reading.delete(key))
    if (!this.#reading.has(key)) this.#reading.set(key, read())
    return this.#reading.get(key)!
  }

  #wholeArray(array: NpyArray): Promise<Uint8Array> | undefined {
    const { file, entry, header } = array
    if (this.#whole.has(header)) return this.#whole.get(header)
    const size = sampleSize(header.shape) * header.itemBytes
    const small = size <= SMALL_ARRAY_BYTES && this.#keptBytes + size <= KEPT_BYTES
    if (!small && entry?.deflatedSize === undefined) return undefined
    if (small) this.#keptBytes += size
    const reading = entry?.deflatedSize
      ? inflateMember(storedSource(this.#storage, file), entry).then(bytes => bytes.subarray(header.start))
      : this.#range(array, 0, size)
    this.#whole.set(header, reading)
    // The caller receives the error. Forgetting the array lets a later request try again.
    const forget = () => this.#whole.delete(header)
    reading.then(small || !this.#blocks.has(array) ? undefined : forget, forget)
    return reading
  }
}

/** Returns the row-major position of each element of a column-major array. */
function fortranPositions(shape: number[]): number[] {
  let positions = [0]
  for (const [axis, side] of shape.entries()) {
    const [earlier, stride] = [positions, sampleSize(shape.slice(axis + 1))]
    positions = Array.from({ length: side }, (_, i) => earlier.map(position => position + i * stride)).flat()
  }
  return positions
}

function copy(from: Uint8Array, source: number, into: Uint8Array, target: number, length: number): void {
  if (length > 32) into.set(from.subarray(source, source + length), target)
  else for (let i = 0; i < length; i++) into[target + i] = from[source + i]!
}
