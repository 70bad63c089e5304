import { mkdir, writeFile } from 'node:fs/promises'
import path from 'node:path'
import { gzipSync } from 'node:zlib'
import { createRng } from '../../common/index.ts'

/** Returns the contents of an IDX file of unsigned bytes. */
export function idxBytes(dims: number[], data: Uint8Array): Buffer {
  const header = Buffer.alloc(4 + 4 * dims.length)
  header[2] = 8
  header[3] = dims.length
  dims.forEach((dim, i) => {
    header.writeUInt32BE(dim, 4 + 4 * i)
  })
  return Buffer.concat([header, data])
}

/** A file as `numpy.save` writes it. */
export function npy(shape: number[], data: Float32Array | Float64Array | Int32Array | BigInt64Array | Uint8Array): Buffer {
  const kind = data instanceof Float32Array || data instanceof Float64Array ? '<f' : data instanceof Uint8Array ? '|u' : '<i'
  const text = `{'descr': '${kind}${data.BYTES_PER_ELEMENT}', 'fortran_order': False, 'shape': (${shape.join(', ')}${shape.length === 1 ? ',' : ''}), }`
  const header = Buffer.from(`\x93NUMPY\x01\x00\0\0${text.padEnd(117)}\n`, 'latin1')
  header.writeUInt16LE(118, 8)
  return Buffer.concat([header, new Uint8Array(data.buffer, data.byteOffset, data.byteLength)])
}

/** The options of `writeIdxFolder`. */
export interface IdxFixture {
  /** @default 60 */
  train?: number
  /** @default 20 */
  test?: number
  /** Height and width. @default [28, 28] */
  size?: [number, number]
  /** @default 10 */
  classes?: number
  /** @default false */
  gzip?: boolean
  /** The separator between `images` and `idx3`. @default '-' */
  separator?: '-' | '.'
  /** @default 1 */
  seed?: number | string
}

/**
 * Writes a folder with MNIST's file names. The images are easy to learn: each is noise with a bright bar whose position depends on the
 * class. Sample i has class i mod `classes`.
 *
 * @returns the folder
 */
export async function writeIdxFolder(folder: string, fixture: IdxFixture = {}): Promise<string> {
  const { train = 60, test = 20, size = [28, 28], classes = 10, gzip = false, separator = '-', seed = 1 } = fixture
  const rng = createRng(seed)
  const [height, width] = size
  await mkdir(folder, { recursive: true })
  for (const [split, count] of [
    ['train', train],
    ['t10k', test]
  ] as const) {
    const images = new Uint8Array(count * height * width)
    const labels = new Uint8Array(count)
    for (let i = 0; i < count; i++) {
      const label = i % classes
      labels[i] = label
      const bar = Math.floor((label * height) / classes)
      for (let p = 0; p < height * width; p++) images[i * height * width + p] = rng.int(60) + (Math.floor(p / width) === bar ? 180 : 0)
    }
    const save = (name: string, bytes: Buffer): Promise<void> =>
      writeFile(path.join(folder, gzip ? `${name}.gz` : name), gzip ? gzipSync(bytes) : bytes)
    await save(`${split}-images${separator}idx3-ubyte`, idxBytes([count, height, width], images))
    await save(`${split}-labels${separator}idx1-ubyte`, idxBytes([count], labels))
  }
  return folder
}

/** Writes a folder in the binary CIFAR-10 format, with `perFile` random images per file, and returns the folder. */
export async function writeCifarFolder(folder: string, perFile = 12, seed: number | string = 1): Promise<string> {
  const rng = createRng(seed)
  await mkdir(folder, { recursive: true })
  for (const name of [1, 2, 3, 4, 5].map(i => `data_batch_${i}.bin`).concat('test_batch.bin')) {
    const bytes = new Uint8Array(perFile * 3073)
    for (let i = 0; i < bytes.length; i++) bytes[i] = i % 3073 === 0 ? rng.int(10) : rng.int(256)
    await writeFile(path.join(folder, name), bytes)
  }
  return folder
}

/** Returns an LMDB database with one leaf page, whose values are Datums. */
export function leafDatabase(datums: Uint8Array[]): Uint8Array {
  const bytes = new Uint8Array(3 * 4096)
  const v = new DataView(bytes.buffer)
  for (const at of [0, 4096]) {
    v.setUint16(at + 10, 8, true)
    v.setUint32(at + 16, 0xbeefc0de, true)
    v.setUint32(at + 20, 1, true)
    v.setUint32(at + 40, 4096, true)
    v.setBigUint64(at + 120, BigInt(datums.length), true)
    v.setBigUint64(at + 128, 2n, true)
  }
  const page = 2 * 4096
  v.setUint16(page + 10, 2, true)
  v.setUint16(page + 12, 16 + 2 * datums.length, true)
  let end = 4096
  datums.forEach((datum, i) => {
    end -= 8 + datum.length
    v.setUint16(page + 16 + 2 * i, end, true)
    v.setUint16(page + end, datum.length, true)
    bytes.set(datum, page + end + 8)
  })
  return bytes
}
