// Converts the values of actors to and from JSON without loss, so that the output of `mesh state get` can be given to `mesh state set`.
// A value that JSON lacks becomes an object with a single key, such as `{"$bytes":"AQI="}` or `{"$Set":[1,2]}`. An object that looks like
// one of those is wrapped in `{"$object":…}`.
import { InvalidParametersError } from '../common/index.ts'
import { TYPED_ARRAYS } from './value-tags.ts'

interface Tag {
  /** Describes the valid content, for error messages. */
  takes: string
  /** Returns the value, or `INVALID`. */
  parse(content: unknown): unknown
}

const INVALID = Symbol('invalid')

const TAGS = new Map<string, Tag>([
  ['$undefined', { takes: 'true', parse: () => undefined }],
  ['$number', { takes: '"NaN", "Infinity" or "-Infinity"', parse: text => (matches(text, /^(NaN|-?Infinity)$/) ? Number(text) : INVALID) }],
  ['$BigInt', { takes: 'decimal digits in a string', parse: text => (matches(text, /^-?\d{1,10000}$/) ? BigInt(text) : INVALID) }],
  [
    '$object',
    { takes: 'an object', parse: item => (typeof item === 'object' && item !== null ? mapFields(item, stateFromJson) : INVALID) }
  ],
  [
    '$bytes',
    { takes: 'base64', parse: text => (matches(text, /^[A-Za-z0-9+/]*={0,2}$/) ? new Uint8Array(Buffer.from(text, 'base64')) : INVALID) }
  ],
  ['$Date', { takes: 'a time such as "2026-01-31T12:00:00Z"', parse: parseDate }],
  ['$Set', { takes: 'an array', parse: items => (Array.isArray(items) ? new Set(items.map(stateFromJson)) : INVALID) }],
  ['$Map', { takes: 'an array of [key, value] pairs', parse: parseMap }],
  ...TYPED_ARRAYS.map(({ type }): [string, Tag] => [
    `$${type.name}`,
    { takes: 'an array of numbers that fit the type', parse: items => parseTypedArray(type, items) }
  ])
])

export function stateToJson(value: unknown): unknown {
  if (value === undefined) return { $undefined: true }
  if (typeof value === 'number' && !Number.isFinite(value)) return { $number: String(value) }
  if (typeof value === 'bigint') return { $BigInt: String(value) }
  if (typeof value !== 'object' || value === null) return value
  if (Array.isArray(value)) return value.map(stateToJson)
  if (value instanceof Uint8Array) return { $bytes: Buffer.from(value).toString('base64') }
  if (value instanceof Date) return { $Date: value.toISOString() }
  if (value instanceof Set) return { $Set: [...value].map(stateToJson) }
  if (value instanceof Map) return { $Map: [...value].map(stateToJson) }
  const typed = TYPED_ARRAYS.find(({ type }) => value instanceof type)
  if (typed !== undefined) return { [`$${typed.type.name}`]: Array.from(value as Iterable<unknown>, stateToJson) }
  const fields = mapFields(value, stateToJson)
  return tagOf(value) === undefined ? fields : { $object: fields }
}

/** @throws InvalidParametersError if a tagged value is malformed */
export function stateFromJson(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(stateFromJson)
  if (typeof value !== 'object' || value === null) return value
  const tag = tagOf(value)
  if (tag === undefined) return mapFields(value, stateFromJson)
  const parsed = tag.parse(Object.values(value)[0])
  if (parsed !== INVALID) return parsed
  throw new InvalidParametersError(`invalid value ${JSON.stringify(value).slice(0, 80)}: ${Object.keys(value)[0]} takes ${tag.takes}`)
}

/** Converts a value to the JSON that is easiest to read, which does not say what types it had. */
export function toPlainJson(value: unknown): unknown {
  if (typeof value === 'bigint') return String(value)
  if (typeof value !== 'object' || value === null) return value
  if (value instanceof Uint8Array) return { base64: Buffer.from(value).toString('base64') }
  if (value instanceof Date) return value.toISOString()
  return Symbol.iterator in value ? Array.from(value as Iterable<unknown>, toPlainJson) : mapFields(value, toPlainJson)
}

/** A time without a zone is refused, because it would mean different times on different nodes. */
function parseDate(text: unknown): unknown {
  if (!matches(text, /^([+-]\d\d)?\d{4}-\d\d-\d\d(T[\d:.]+(Z|[+-]\d\d:\d\d))?$/)) return INVALID
  const date = new Date(text)
  return Number.isNaN(date.getTime()) ? INVALID : date
}

function parseMap(pairs: unknown): unknown {
  if (!Array.isArray(pairs) || !pairs.every(pair => Array.isArray(pair) && pair.length === 2)) return INVALID
  return new Map(stateFromJson(pairs) as [unknown, unknown][])
}

function parseTypedArray(type: (typeof TYPED_ARRAYS)[number]['type'], items: unknown): unknown {
  if (!Array.isArray(items)) return INVALID
  const array: Record<number, number | bigint> = new type(items.length)
  const isFloat = type === Float32Array || type === Float64Array
  for (const [i, item] of items.entries()) {
    let element = stateFromJson(item)
    if (typeof array[i] === 'bigint' && Number.isSafeInteger(element)) element = BigInt(element as number)
    if (typeof element !== typeof array[i]) return INVALID
    array[i] = element as number | bigint
    if (!isFloat && array[i] !== element) return INVALID
  }
  return array
}

function matches(text: unknown, pattern: RegExp): text is string {
  return typeof text === 'string' && pattern.test(text)
}

function tagOf(value: object): Tag | undefined {
  const [key = '', ...others] = Object.keys(value)
  return others.length === 0 ? TAGS.get(key) : undefined
}

function mapFields(value: object, convert: (item: unknown) => unknown): Record<string, unknown> {
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, convert(item)]))
}
