import { InvalidParametersError } from '../../common/index.ts'
import { MAX_VOCABULARY, readTokenizerFile } from '../formats/text/tokenizer.ts'
import type { NdArray, NumberArray, Value } from '../formats/types.ts'
import { printable } from '../options.ts'
import { sampleSize } from '../splits.ts'
import type { Tensor } from '../types.ts'
import type { BadRecord, Encoding } from './types.ts'

/** The number of records whose lengths are measured, if the lengths vary. */
const SAMPLE_RECORDS = 4096
/** The names of integer arrays that accompany tokens. They have no vocabulary and are always padded with 0. */
const NOT_TOKENS = /mask|type|segment|position/i

export interface ArraySettings {
  field: string
  type: 'float32' | 'int32'
  /** The shape of a stored value. Only the first size may be −1. */
  shape: number[]
  /** The length at which longer values are cut off, if the first size varies. */
  maxLength?: number
  /** The longest value in a sample of the training records, if the first size varies. */
  sampledLength?: number
  /** The value that shorter arrays are padded with. */
  padding?: number
  /** The number of different token ids, if the format states it. */
  vocabulary?: number
  /** The whole text of the tokenizer.json that the ids belong to, if it was given. */
  tokenizer?: string
  /** Whether the last of three axes is moved to the front. */
  channelsLast?: boolean
}

/** Passes an array to the model with its values unchanged. Arrays of varying length are padded to the longest one in the batch. */
export const arrayEncoding: Encoding<ArraySettings> = {
  name: 'array',

  accepts: fields => fields.length === 1 && fields[0]!.type === 'array',

  async plan([field], records, context) {
    const { options } = context
    const { name, shape: stored = [-1], elements, role, classes, pixels } = field!
    const shape = stored.length === 0 ? [1] : stored
    const type = elements !== 'float' && elements !== undefined && (role !== 'input' || classes !== undefined) ? 'int32' : 'float32'
    const isTokens = type === 'int32' && !NOT_TOKENS.test(name)
    const tokenizer = isTokens ? await readTokenizerFile(context) : undefined
    const vocabulary = isTokens ? (options.integer('vocabulary', 2, MAX_VOCABULARY) ?? classes?.count ?? tokenizer?.vocabulary) : undefined
    const common = { field: name, type, ...(vocabulary && { vocabulary }), ...(tokenizer && { tokenizer: tokenizer.json }) } as const
    if (!shape.includes(-1)) return { ...common, shape, ...(pixels === 'hwc' && shape.length === 3 && { channelsLast: true }) }

    const { columns } = await records.sample([name], SAMPLE_RECORDS)
    const shapes = Array.from(columns[name]!).flatMap(value => (isArray(value) && value.data.length > 0 ? [value.shape] : []))
    if (shapes.length === 0) throw new InvalidParametersError(`the column '${printable(name)}' is empty; choose another with --input`)
    const lengths = shapes.map(([length]) => length!)
    const longest = Math.max(...lengths)
    const inner = shapes[0]!.slice(1)
    // Floats of equal length are feature vectors. Integers are tokens, which a later record may have more or fewer of.
    if (type === 'float32' && lengths.every(length => length === longest)) return { ...common, shape: [longest, ...inner] }
    const maxLength = options.integer('max-length', 1, 2 ** 20)
    const padding = options.integer('pad-id', 0, 2 ** 31 - 1)
    return {
      ...common,
      shape: [-1, ...inner],
      sampledLength: Math.min(longest, maxLength ?? longest),
      ...(maxLength !== undefined && { maxLength }),
      padding: NOT_TOKENS.test(name) ? 0 : (padding ?? tokenizer?.padId ?? 0)
    }
  },

  tensors(settings, name) {
    const shape = outputShape(settings)
    const limits = shape[0] === -1 ? [settings.maxLength ?? settings.sampledLength!, ...shape.slice(1)] : undefined
    const { type, padding, vocabulary } = settings
    return { tensors: [{ name, type, shape, ...(padding && { padding }), ...(vocabulary && { vocabulary }) }], ...(limits && { limits }) }
  },

  create: settings => ({
    async encode(columns, ids) {
      const bad: BadRecord[] = []
      return { tensors: [stackArrays(columns[settings.field]!, ids.length, settings, bad)], bad }
    }
  })
}

export function isArray(value: Value | undefined): value is NdArray {
  return typeof value === 'object' && value !== null && 'shape' in value
}

function outputShape({ shape, channelsLast }: Pick<ArraySettings, 'shape' | 'channelsLast'>): number[] {
  return channelsLast ? [shape[2]!, shape[0]!, shape[1]!] : shape
}

/** Copies `count` arrays into one tensor. Arrays that are missing, have another shape or are not finite are added to `bad`. */
export function stackArrays(values: ArrayLike<Value>, count: number, settings: Omit<ArraySettings, 'field'>, bad: BadRecord[]): Tensor {
  const { type, maxLength = Number.POSITIVE_INFINITY, padding = 0, channelsLast } = settings
  const varies = settings.shape[0] === -1
  const inner = sampleSize(settings.shape.slice(1))
  let length = varies ? 1 : settings.shape[0]!
  for (let i = 0; varies && i < count; i++) {
    const value = values[i]
    if (isArray(value)) length = Math.min(maxLength, Math.max(length, value.shape[0] ?? 1))
  }
  const size = length * inner
  const data = type === 'float32' ? new Float32Array(count * size) : new Int32Array(count * size)
  if (padding !== 0) data.fill(padding)
  for (let index = 0; index < count; index++) {
    const value = values[index]
    if (!isArray(value)) {
      bad.push({ index, reason: 'a value is missing' })
    } else if (value.data.length !== (varies ? (value.shape[0] ?? 1) * inner : size) || isTransposed(value.shape, settings.shape)) {
      bad.push({ index, reason: `an array has the shape [${value.shape.join(', ')}], but others have [${settings.shape.join(', ')}]` })
    } else {
      const row = data.subarray(index * size, (index + 1) * size)
      if (channelsLast) moveChannelsFirst(value.data, row, settings.shape[2]!)
      else row.set(value.data.length > size ? value.data.subarray(0, size) : value.data)
      const reason = type === 'float32' ? checkFloats(value.data, row) : checkIntegers(value.data, size, settings.vocabulary)
      if (reason === undefined) continue
      bad.push({ index, reason })
      row.fill(padding)
    }
  }
  return { data, shape: [count, ...outputShape({ shape: [length, ...settings.shape.slice(1)], channelsLast: channelsLast === true })] }
}

function moveChannelsFirst(from: ArrayLike<number>, into: Tensor['data'], channels: number): void {
  const plane = into.length / channels
  for (let c = 0; c < channels; c++) for (let i = 0; i < plane; i++) into[c * plane + i] = from[i * channels + c]!
}

/** Returns whether two shapes of one rank differ, which the number of elements does not show for [2, 3] and [3, 2]. */
function isTransposed(shape: number[], expected: number[]): boolean {
  return shape.length > 1 && shape.length === expected.length && shape.some((side, axis) => axis > 0 && side !== expected[axis])
}

function checkFloats(stored: NumberArray, converted: Tensor['data']): string | undefined {
  if (!(stored instanceof Float32Array || stored instanceof Float64Array)) return undefined
  for (let i = 0; i < converted.length; i++) {
    if (Number.isFinite(converted[i])) continue
    const value = stored.find(other => !Number.isFinite(Math.fround(other)))
    return `it contains ${value}${Number.isFinite(value) ? ', which is too large for float32' : ''}`
  }
  return undefined
}

function checkIntegers(values: NumberArray, limit: number, vocabulary: number | undefined): string | undefined {
  for (let i = 0, end = Math.min(limit, values.length); i < end; i++) {
    const value = values[i]!
    if ((value | 0) !== value) return `it contains ${value}${Number.isFinite(value) ? ', which is not a 32-bit integer' : ''}`
    if (vocabulary !== undefined && (value < 0 || value >= vocabulary))
      return `it has the token ${value}, but the vocabulary has ${vocabulary}`
  }
  return undefined
}
