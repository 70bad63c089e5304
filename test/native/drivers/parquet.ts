// Gives valid and damaged blocks to the Parquet kernels, in the module whose path is the first argument. Every array has an allocation of
// exactly its size, so a sanitizer sees each access past its end.
import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import { createRng } from '../../../common/index.ts'
import type { ParquetKernels } from '../../../native/parquet.ts'

const kernels: ParquetKernels = createRequire(import.meta.url)(process.argv[2])
const rng = createRng('parquet')
const varint = (value: number): number[] => (value < 128 ? [value] : [(value & 127) | 128, ...varint(value >>> 7)])
const littleEndian = (value: number, count: number) => Array.from({ length: count }, (_, i) => (value >>> (8 * i)) & 255)
const randomBytes = (count: number) => Array.from({ length: count }, () => rng.int(256))

function damaged(bytes: number[]): Uint8Array {
  const copy = Uint8Array.from(rng.int(3) === 0 ? bytes.slice(0, rng.int(bytes.length + 1)) : bytes)
  for (let i = rng.int(4); i > 0; i--) copy[rng.int(bytes.length)] = rng.int(2) === 0 ? 255 : rng.int(256)
  return copy
}

/** Returns a Snappy block with literals and copies of every kind, and the bytes that it stands for. */
function snappyBlock(): { block: number[]; plain: number[] } {
  const [elements, plain]: number[][] = [[], []]
  for (let i = 1 + rng.int(10); i > 0; i--) {
    const kind = plain.length === 0 ? 0 : rng.int(4)
    if (kind === 0) {
      const literal = randomBytes(1 + rng.int(rng.int(2) === 0 ? 20 : 100))
      const lengthBytes = literal.length > 60 ? 1 + rng.int(4) : 0
      const tag = lengthBytes === 0 ? literal.length - 1 : 59 + lengthBytes
      elements.push(tag << 2, ...littleEndian(literal.length - 1, lengthBytes), ...literal)
      plain.push(...literal)
      continue
    }
    const distance = 1 + rng.int(plain.length)
    const length = kind === 1 ? 4 + rng.int(8) : 1 + rng.int(64)
    if (kind === 1) elements.push(((distance >> 8) << 5) | ((length - 4) << 2) | 1, distance & 255)
    else elements.push(((length - 1) << 2) | kind, ...littleEndian(distance, kind === 2 ? 2 : 4))
    for (let j = 0; j < length; j++) plain.push(plain[plain.length - distance])
  }
  return { block: [...varint(plain.length), ...elements], plain }
}

/** Returns runs of both kinds, and the values that they stand for. */
function hybridRuns(width: number): { runs: number[]; values: number[] } {
  const [runs, values]: number[][] = [[], []]
  for (let i = 1 + rng.int(4); i > 0; i--) {
    const count = 1 + rng.int(4)
    if (rng.int(2) === 0) {
      const value = rng.int(2 ** width)
      runs.push(count << 1, ...littleEndian(value, Math.ceil(width / 8)))
      values.push(...Array(count).fill(value))
      continue
    }
    const packed = Array.from({ length: 8 * count }, () => rng.int(2 ** width))
    const bits = packed.reduceRight((sum, value) => (sum << BigInt(width)) | BigInt(value), 0n)
    runs.push((count << 1) | 1, ...Array.from({ length: count * width }, (_, byte) => Number((bits >> BigInt(8 * byte)) & 255n)))
    values.push(...packed)
  }
  return { runs, values }
}

for (let round = 0; round < 3000; round++) {
  const { block, plain } = snappyBlock()
  const output = new Uint8Array(plain.length)
  assert(kernels.decompressSnappy(Uint8Array.from(block), output))
  assert.deepEqual(output, Uint8Array.from(plain))

  const width = rng.int(32)
  const { runs, values } = hybridRuns(width)
  const skip = rng.int(values.length)
  const decoded = new Uint32Array(values.length - skip)
  assert(kernels.decodeHybrid(Uint8Array.from(runs), width, skip, decoded))
  assert.deepEqual(decoded, Uint32Array.from(values.slice(skip)))

  for (const Type of [Uint8Array, Uint16Array, Uint32Array, Float64Array]) {
    kernels.decompressSnappy(damaged(block), output)
    const dictionary = rng.int(2) === 0 ? undefined : new Type(rng.int(20))
    kernels.decodeHybrid(damaged(runs), rng.int(4) === 0 ? rng.int(40) : width, skip, new Type(rng.int(values.length + 9)), dictionary)
  }
}
console.log('the Parquet kernels decoded 3000 valid blocks of each kind, and survived 12000 damaged ones')
