// Turns the buffers of an Arrow column into one value for each row.
import { type Batch, type DataType, TimeUnit, Type } from '@uwdata/flechette'
import { check } from '../damage.ts'
import { timestampText } from '../tables/timestamps.ts'
import type { NdArray, NumberArray, Value } from '../types.ts'
import { LIST_TYPES, valueType } from './schema.ts'

/** One level of a column. The library's class has these members, but does not declare all of them. */
type Level = Batch<unknown> & { type: DataType; children: Level[] }

const TICKS_PER_SECOND = {
  [TimeUnit.SECOND]: 1n,
  [TimeUnit.MILLISECOND]: 1000n,
  [TimeUnit.MICROSECOND]: 1_000_000n,
  [TimeUnit.NANOSECOND]: 1_000_000_000n
}

/** @param path - the position of the child in each list or struct, down to the values */
export function columnValues(batch: Batch<unknown>, path: number[], rows: number): ArrayLike<Value> {
  const levels = [batch as Level]
  for (const position of path) levels.push(levels[levels.length - 1].children[position])
  check(levels[0].length === rows, 'a column has the wrong number of rows')
  for (const { nullCount, validity, length, type } of levels)
    check(nullCount === 0 || type.typeId === Type.Null || validity.length * 8 >= length, 'the nulls of a column are cut off')
  const values = scalars(levels.pop()!)
  if (levels.some(level => LIST_TYPES.includes(level.type.typeId))) {
    return Array.from({ length: rows }, (_, row) => arrayAt(row, levels, values as NumberArray))
  }
  check(values.length >= rows, 'a column has the wrong number of rows')
  if (values.length === rows && levels.every(level => level.nullCount === 0)) return values
  return Array.from({ length: rows }, (_, row) => (levels.some(level => hasNull(level, row, row + 1)) ? null : values[row]))
}

function hasNull(level: Level, start: number, end: number): boolean {
  if (level.nullCount > 0) for (let i = start; i < end; i++) if (!level.isValid(i)) return true
  return false
}

/** A null item becomes NaN. A row whose lists do not form a rectangle is missing. */
function arrayAt(row: number, levels: Level[], values: NumberArray): NdArray | null {
  let [start, end] = [row, row + 1]
  const shape: number[] = []
  for (const level of levels) {
    check(end <= level.length, 'a list is cut off')
    if (hasNull(level, start, end)) return null
    const { type, offsets } = level
    if (type.typeId === Type.Struct) continue
    const offsetOf = (i: number) => (type.typeId === Type.FixedSizeList ? i * type.stride : Number(offsets[i]))
    const size = start === end ? 0 : offsetOf(start + 1) - offsetOf(start)
    if (type.typeId !== Type.FixedSizeList) for (let i = start + 1; i < end; i++) if (offsetOf(i + 1) - offsetOf(i) !== size) return null
    shape.push(size)
    ;[start, end] = start === end ? [0, 0] : [offsetOf(start), offsetOf(end)]
    check(start >= 0 && size >= 0, 'a list has wrong offsets')
  }
  check(end <= values.length, 'a list is cut off')
  return { data: values.subarray(start, end), shape }
}

/** Returns the values of the innermost level. Numbers come as a typed array. */
function scalars(level: Level): ArrayLike<Value> {
  const { type, length, nullCount, values, offsets } = level
  const stored = offsets ? offsets.length - 1 : type.typeId === Type.Bool ? 8 * values.length : values.length
  check(length === 0 || length <= stored, 'a column is cut off')
  if (offsets) for (let i = 0; i < length; i++) check(offsets[i] >= 0 && offsets[i] <= offsets[i + 1], 'a column has wrong offsets')
  if (offsets && length > 0) check(offsets[length] <= values.length, 'a column is cut off')
  const logical = type.typeId === Type.Dictionary ? type.dictionary : type
  const at = (i: number): unknown => {
    const value = level.at(i)
    check(value !== undefined, 'a value is not in its dictionary')
    return value
  }
  if (valueType(type)?.type !== 'number') return Array.from({ length }, (_, i) => textOrBytes(at(i), logical))
  const isPlain = (type.typeId === Type.Int && type.bitWidth < 64) || (type.typeId === Type.Float && !(values instanceof Uint16Array))
  if (isPlain && nullCount === 0) return values as NumberArray
  const numbers = new Float64Array(length)
  // Parsing rounds a decimal once, whereas dividing its digits can round twice.
  const toNumber = logical.typeId === Type.Decimal ? (digits: unknown) => Number(`${digits}e${-logical.scale}`) : Number
  for (let i = 0; i < length; i++) numbers[i] = toNumber(at(i) ?? Number.NaN)
  return numbers
}

function textOrBytes(value: unknown, type: DataType): Value {
  if (value === null) return null
  if (type.typeId !== Type.Timestamp && type.typeId !== Type.Date) return value as string | Uint8Array
  return type.typeId === Type.Timestamp
    ? timestampText(value as bigint, TICKS_PER_SECOND[type.unit])
    : (new Date(value as number).toJSON() ?? '')
}
