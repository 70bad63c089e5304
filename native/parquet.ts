import { loadPart, type Part } from './addon.ts'

/** The inner loops of reading Parquet. Each returns false if its input is invalid, and the output is then undefined. */
export interface ParquetKernels {
  /** Decompresses a raw Snappy block, which must have exactly the size of `output`. */
  decompressSnappy(input: Uint8Array, output: Uint8Array): boolean
  /**
   * Fills `output` from Parquet's hybrid of run-length encoding and bit packing, after skipping `skip` values of `width` bits.
   *
   * @param dictionary - an array of the same type as `output`; with it, each value is an index and is replaced by that entry
   */
  decodeHybrid(input: Uint8Array, width: number, skip: number, output: NodeJS.TypedArray, dictionary?: NodeJS.TypedArray): boolean
}

let part: Part<ParquetKernels> | undefined

/** Returns the C++ implementation, or undefined if the addon is not available. */
export function parquetKernels(): ParquetKernels | undefined {
  part ??= loadPart<ParquetKernels>('parquet')
  return part.module
}
