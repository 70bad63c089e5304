import type { File, Group, Metadata } from 'h5wasm/node'
import { GradmeshError, InvalidParametersError, MalformedError, TooLargeError } from '../../../common/index.ts'
import { importOptional } from '../../optional.ts'
import { printable } from '../../options.ts'
import { sampleSize } from '../../splits.ts'
import type { DataStorage, FileEntry } from '../../storage/types.ts'
import type { StoredArray } from '../arrays/columns.ts'
import { type ArrayAccess, type Rows, toRuns } from '../arrays/reader.ts'
import { decodeElements, elementsOf, isSupported } from '../npy/elements.ts'

type Library = typeof import('h5wasm/node')

const MIB = 2 ** 20
/** An array up to this size, such as the labels, is read at once and kept, as long as the kept arrays fit into the second limit. */
export const SMALL_ARRAY_BYTES = 16 * MIB
const KEPT_BYTES = 64 * MIB
/** A call into the library costs as much as copying this many bytes, so samples that are closer together are read in one call. */
const GAP_BYTES = 64 * 1024
export const MAX_READ_BYTES = 64 * MIB
const MAX_SAMPLE_BYTES = 256 * MIB
const MAX_OPEN_FILES = 16
const MAX_OBJECTS = 10_000
/** The assumed size of a value of variable length. */
const VARIABLE_BYTES = { string: 256, image: 100_000 }
/** HDF5's numbers for its classes of types. */
const TYPE = { integer: 0, float: 1, string: 3, enum: 8 }
/** The filters that h5wasm includes: gzip, shuffle, Fletcher-32, SZIP, N-bit and scale-offset. */
const LAST_BUILT_IN_FILTER = 6
/** The library's file system has these numbers for a denied access and for creating a new file, on every platform. */
const EACCES = 2
const O_EXCL = 128

export interface Hdf5Array extends StoredArray {
  member: string
  /** The shape of the HDF5 dataset, without the axes of an element that is itself an array. */
  extent: number[]
  itemBytes: number
  /** NumPy's code for the type, and the place of the values within an element. It is undefined for values of variable length. */
  type?: { dtype: string; offset: number; bytes: number }
  /** The number of samples in a chunk, if the dataset is chunked. */
  chunkRows?: number
}

/** Reads samples from HDF5 files. It keeps the most recently used files open. */
export class Hdf5Access implements ArrayAccess<Hdf5Array> {
  readonly #h5: Library
  readonly #storage: DataStorage
  readonly #open = new Map<string, File>()
  readonly #whole = new Map<string, Uint8Array>()
  #keptBytes = 0

  private constructor(h5: Library, storage: DataStorage) {
    this.#h5 = h5
    this.#storage = storage
  }

  static async create(storage: DataStorage): Promise<Hdf5Access> {
    const h5 = await importOptional('h5wasm', 'reading HDF5 files', () => import('h5wasm/node'))
    // By default, the library prints an error and returns arbitrary bytes.
    ;(await h5.ready).activate_throwing_error_handler()
    return new Hdf5Access(h5, storage)
  }

  /** Returns the arrays in all groups of a file. Each field of a compound type counts as one. */
  list(file: FileEntry, signal?: AbortSignal): Promise<Hdf5Array[]> {
    const { Dataset, Group, ExternalLink } = this.#h5
    const arrays: Hdf5Array[] = []
    let visited = 0
    const visit = (group: Group, prefix: string): void => {
      if ('pandas_type' in group.attrs) {
        throw new InvalidParametersError(`${file.displayName}: is in the private layout of pandas; write the table with to_parquet instead`)
      }
      for (const name of group.keys()) {
        const [child, member] = [group.get(name), prefix + name]
        if (++visited > MAX_OBJECTS)
          throw new TooLargeError(`${file.displayName}: has over ${MAX_OBJECTS} objects; stack the samples into one array`)
        if (child instanceof Group) visit(child, `${member}/`)
        else if (child instanceof Dataset) {
          const filter = child.filters.find(({ id }) => id > LAST_BUILT_IN_FILTER)
          const problem =
            filter && `is compressed with ${printable(filter.name || `filter ${filter.id}`)}; write it with compression='gzip'`
          arrays.push(...describe(file, member, child.metadata).map(array => ({ ...array, ...(problem && { problem }) })))
        } else if (child instanceof ExternalLink) {
          const problem = `is a link to ${printable(child.filename)}; give that file instead`
          arrays.push({ file, member, shape: [], extent: [], elements: 'float', rowBytes: 0, itemBytes: 0, problem })
        }
      }
    }
    return this.#use(file, signal, opened => {
      visit(opened, '')
      return arrays
    })
  }

  read(array: Hdf5Array, rows: number[], signal?: AbortSignal): Promise<Rows> {
    const { file, member, extent, itemBytes, type, rowBytes, chunkRows = 0 } = array
    return this.#use(file, signal, (opened): Rows => {
      const items = sampleSize(extent.slice(1))
      const stride = type === undefined ? rowBytes : items * itemBytes
      const runs = toRuns(rows, Math.max(chunkRows, GAP_BYTES / stride), MAX_READ_BYTES / stride)
      if (type === undefined) {
        const dataset = new this.#h5.Dataset(opened.file_id, member)
        return runs.flatMap(({ first, end, from, to }) => {
          const values = dataset.slice([[first, end]]) as (string | Uint8Array)[]
          return rows.slice(from, to).map(row => values[row - first]!)
        })
      }
      const into = new Uint8Array(rows.length * items * type.bytes)
      const whole = this.#wholeArray(opened, array)
      const [pieces, size] = type.bytes === itemBytes ? [1, stride] : [items, type.bytes]
      for (const { first, end, from, to } of runs) {
        const bytes = whole?.subarray(first * stride) ?? this.#readRows(opened, array, first, end)
        for (let i = from; i < to; i++) {
          for (let k = 0; k < pieces; k++) {
            const at = (rows[i]! - first) * stride + k * itemBytes + type.offset
            into.set(bytes.subarray(at, at + size), (i * pieces + k) * size)
          }
        }
      }
      return decodeElements(into.buffer, type.dtype)
    })
  }

  async close(): Promise<void> {
    for (const opened of this.#open.values()) opened.close()
    this.#open.clear()
  }

  #wholeArray(opened: File, array: Hdf5Array): Uint8Array | undefined {
    const key = `${array.file.url}\0${array.member}`
    const size = sampleSize(array.extent) * array.itemBytes
    if (!this.#whole.has(key) && size <= SMALL_ARRAY_BYTES && this.#keptBytes + size <= KEPT_BYTES) {
      this.#whole.set(key, this.#readRows(opened, array, 0, array.extent[0]!))
      this.#keptBytes += size
    }
    return this.#whole.get(key)
  }

  /** Returns little-endian elements. The library's own `slice` cannot decode float16, and makes an object of every compound element. */
  #readRows(opened: File, { file, member, extent, itemBytes }: Hdf5Array, first: number, end: number): Uint8Array {
    const { Module } = this.#h5
    const count = [end - first, ...extent.slice(1)]
    const size = sampleSize(count) * itemBytes
    const pointer = Module._malloc(size)
    if (pointer === 0) throw new TooLargeError(`${file.displayName}: there is no memory to read ${size} bytes of '${printable(member)}'`)
    try {
      const offset = extent.map((_, axis) => BigInt(axis === 0 ? first : 0))
      const strides = extent.map(() => 1n)
      Module.get_dataset_data(opened.file_id, member, count.map(BigInt), offset, strides, BigInt(pointer))
      return Module.HEAPU8.slice(pointer, pointer + size)
    } finally {
      Module._free(pointer)
    }
  }

  /** Calls `action` with the open file. It must be synchronous, because another call may close the file. */
  async #use<T>(file: FileEntry, signal: AbortSignal | undefined, action: (opened: File) => T): Promise<T> {
    const path = this.#open.get(file.url)?.filename ?? (await this.#storage.localPath(file, { signal }))
    const system = this.#h5.FS as NonNullable<Library['FS']> & { ErrnoError: new (code: number) => Error }
    const { open } = system
    // A dataset can keep its values in any other file, which may be outside the data roots.
    // The library's error handler creates a new temporary file, which is harmless.
    system.open = (other, flags, ...rest) => {
      if (other !== path && (Number(flags) & O_EXCL) === 0) throw new system.ErrnoError(EACCES)
      return open.call(system, other, flags, ...rest)
    }
    try {
      const opened = this.#open.get(file.url) ?? new this.#h5.File(path, 'r')
      this.#open.delete(file.url)
      this.#open.set(file.url, opened)
      for (const [url, oldest] of this.#open) if (this.#open.size > MAX_OPEN_FILES && this.#open.delete(url)) oldest.close()
      return action(opened)
    } catch (cause) {
      if (cause instanceof GradmeshError) throw cause
      // The library lists its call stack, and the innermost entry states the cause.
      const text = String((cause as Error).message ?? cause)
      const reason = printable([...text.matchAll(/\(\): (.*)/g)].at(-1)?.[1] ?? text.split('\n')[0]!)
      const advice = /external/.test(text) ? 'store the values in the file itself' : 'copy or write the file again'
      throw new MalformedError(`${file.displayName}: cannot be read as HDF5 (${reason}); ${advice}`, { cause })
    } finally {
      system.open = open
    }
  }
}

function describe(file: FileEntry, member: string, metadata: Metadata): Hdf5Array[] {
  const { shape, chunks, size: itemBytes, compound_type: compound, vlen_type: variable } = metadata
  const extent = shape ?? []
  const items = sampleSize(extent.slice(1))
  const common = { file, member, extent, itemBytes, shape: extent, ...(chunks?.[0] && { chunkRows: chunks[0] }) }
  const refuse = (problem: string): Hdf5Array[] => [{ ...common, elements: 'float', rowBytes: items * itemBytes, problem }]
  if (metadata.virtual_sources?.length) return refuse('is a virtual dataset; give the files that it refers to instead')
  if (items * itemBytes > MAX_SAMPLE_BYTES)
    return refuse(`has samples of ${items * itemBytes} bytes; the first axis must index the samples`)
  if (metadata.type === TYPE.string && metadata.vlen) return [{ ...common, elements: 'string', rowBytes: VARIABLE_BYTES.string }]
  if (variable !== undefined && dtypeOf(variable) === '<u1' && items === 1)
    return [{ ...common, elements: 'image', rowBytes: VARIABLE_BYTES.image }]

  const arrays: Hdf5Array[] = []
  for (const part of compound?.members ?? [{ ...metadata, name: undefined, offset: 0 }]) {
    const element = part.array_type ?? part
    const dtype = dtypeOf(element)
    const swapped = compound !== undefined && element.type !== TYPE.string && element.size > 1 && !element.littleEndian
    if (dtype === undefined || swapped) return refuse('has a type that cannot be read; store numbers or strings, in arrays of one length')
    arrays.push({
      ...common,
      ...(part.name !== undefined && { part: part.name }),
      shape: [...extent, ...(part.array_type?.shape ?? [])],
      elements: elementsOf(dtype),
      rowBytes: items * part.size,
      type: { dtype, offset: part.offset, bytes: part.size }
    })
  }
  return arrays
}

function dtypeOf({ type, size, signed, vlen }: Metadata): string | undefined {
  const integer = type === TYPE.integer || type === TYPE.enum
  const kind = integer ? (signed ? 'i' : 'u') : type === TYPE.float ? 'f' : type === TYPE.string && !vlen ? 'S' : 'V'
  return isSupported(`<${kind}${size}`) ? `<${kind}${size}` : undefined
}
