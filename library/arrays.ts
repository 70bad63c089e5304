import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'

/** A typed array. A plain array of numbers is stored as float32, or as int32 if it holds labels that are all integers. */
export type NumericArray = NodeJS.TypedArray | readonly number[]

/** The values of all samples, one sample after another. `shape` starts with the number of samples. */
export type Samples = NumericArray | { data: NumericArray; shape: readonly number[] }

/** A dataset in memory. It is read as the same NumPy arrays would be (docs/data/arrays.md). */
export interface ArrayData {
  /** The inputs. Without a shape, each sample has the shape of the model's input. */
  x: Samples
  /** The labels: integers for classes, and other numbers for regression targets. */
  y?: Samples
  /** The test split. */
  test?: { x: Samples; y: Samples }
}

/** NumPy's name for the elements of each typed array. */
const ELEMENT_TYPES: Record<string, string> = {
  Float16Array: '<f2',
  Float32Array: '<f4',
  Float64Array: '<f8',
  Int8Array: '|i1',
  Int16Array: '<i2',
  Int32Array: '<i4',
  BigInt64Array: '<i8',
  Uint8Array: '|u1',
  Uint8ClampedArray: '|u1',
  Uint16Array: '<u2',
  Uint32Array: '<u4',
  BigUint64Array: '<u8'
}

/**
 * Writes the arrays as `.npy` files, so that workers read them like any other dataset.
 *
 * @param sampleShape - the shape of one input of the model, if it is known
 * @returns the dataset's folder, which is created in `parent`
 * @throws InvalidParametersError if the sizes of the arrays do not fit together
 */
export async function writeArrays(parent: string, data: ArrayData, sampleShape?: readonly number[]): Promise<string> {
  const folder = join(parent, 'arrays')
  await mkdir(folder)
  for (const [split, arrays] of Object.entries({ train: data, ...(data.test && { test: data.test }) })) {
    const prefix = split === 'test' ? 'data.test' : 'data'
    const x = parse(`${prefix}.x`, arrays.x, false)
    const y = arrays.y === undefined ? undefined : parse(`${prefix}.y`, arrays.y, true)
    const count = x.shape?.[0] ?? (sampleShape === undefined ? (y?.shape?.[0] ?? y?.values.length) : x.values.length / sizeOf(sampleShape))
    if (count === undefined) throw new InvalidParametersError(`${prefix}.x needs a shape; pass { data, shape: [samples, …] }`)
    const xShape = x.shape ?? [count, ...(sampleShape ?? [x.values.length / count])]
    if (!xShape.every(Number.isInteger)) {
      const wanted = sampleShape === undefined ? `${count} samples` : `samples of the shape [${sampleShape.join(', ')}]`
      throw new InvalidParametersError(`${prefix}.x has ${x.values.length} values, which cannot be divided into ${wanted}`)
    }
    await writeNpy(join(folder, `x_${split}.npy`), x.values, xShape)
    if (y === undefined) continue
    const yShape = y.shape ?? [y.values.length]
    if (yShape[0] !== count) {
      const advice = 'for several labels per sample, pass { data, shape }'
      throw new InvalidParametersError(`${prefix}.x has ${count} samples, but ${prefix}.y has ${yShape[0]}; ${advice}`)
    }
    await writeNpy(join(folder, `y_${split}.npy`), y.values, yShape)
  }
  return folder
}

function parse(name: string, samples: Samples, isLabel: boolean): { values: NodeJS.TypedArray; shape?: readonly number[] } {
  const { data, shape } = samples instanceof Object && 'data' in samples ? samples : { data: samples, shape: undefined }
  const isNumbers = Array.isArray(data) && data.every(value => typeof value === 'number')
  const values = isNumbers ? new (isLabel && data.every(Number.isInteger) ? Int32Array : Float32Array)(data) : (data as NodeJS.TypedArray)
  if (!(values?.[Symbol.toStringTag] in ELEMENT_TYPES) || values.length === 0) {
    throw new InvalidParametersError(`${name} must be a typed array, a flat array of numbers or { data, shape }, and must not be empty`)
  }
  if (shape !== undefined && !(shape.every(size => Number.isInteger(size) && size > 0) && sizeOf(shape) === values.length)) {
    throw new InvalidParametersError(`${name} has ${values.length} values, which does not fit the shape [${shape.join(', ')}]`)
  }
  return { values, shape }
}

function sizeOf(shape: readonly number[]): number {
  return shape.reduce((a, b) => a * b, 1)
}

async function writeNpy(path: string, values: NodeJS.TypedArray, shape: readonly number[]): Promise<void> {
  const fields = `{'descr': '${ELEMENT_TYPES[values[Symbol.toStringTag]]}', 'fortran_order': False, 'shape': (${shape.join(', ')},)}`
  // The header has a prefix of ten bytes, and is padded so that the values start at a multiple of 64 bytes.
  const length = Math.ceil((10 + fields.length + 1) / 64) * 64 - 10
  const header = Buffer.from(`\x93NUMPY\x01\x00\x00\x00${fields.padEnd(length - 1)}\n`, 'latin1')
  header.writeUInt16LE(length, 8)
  await writeFile(path, [header, new Uint8Array(values.buffer, values.byteOffset, values.byteLength)])
}
