import { InvalidParametersError } from '../common/index.ts'

/**
 * Converts actor state to and from JSON without loss, so that the output of `mesh state get` can be given to `mesh state set`. Values
 * that JSON lacks become an object with a single key: `{"$bytes":"AQI="}`, `{"$number":"NaN"}` and `{"$undefined":true}`. An object of
 * the state that looks like one of those is wrapped in `{"$object":…}`.
 */
const TAGS = ['$bytes', '$number', '$undefined', '$object']
const NON_FINITE = ['NaN', 'Infinity', '-Infinity']

export function stateToJson(value: unknown): unknown {
  if (value === undefined) return { $undefined: true }
  if (typeof value === 'number' && !Number.isFinite(value)) return { $number: String(value) }
  if (value instanceof Uint8Array) return { $bytes: Buffer.from(value).toString('base64') }
  if (Array.isArray(value)) return value.map(stateToJson)
  if (typeof value !== 'object' || value === null) return value
  const fields = mapFields(value, stateToJson)
  return tagOf(value) === undefined ? fields : { $object: fields }
}

/** @throws InvalidParametersError if a tagged value is malformed */
export function stateFromJson(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(stateFromJson)
  if (typeof value !== 'object' || value === null) return value
  const tag = tagOf(value)
  if (tag === undefined) return mapFields(value, stateFromJson)
  const [inner] = Object.values(value)
  if (tag === '$undefined') return undefined
  if (tag === '$number' && NON_FINITE.includes(inner)) return Number(inner)
  if (tag === '$object' && typeof inner === 'object' && inner !== null) return mapFields(inner, stateFromJson)
  if (tag === '$bytes' && typeof inner === 'string' && /^[A-Za-z0-9+/]*={0,2}$/.test(inner))
    return new Uint8Array(Buffer.from(inner, 'base64'))
  const shown = JSON.stringify(value).slice(0, 80)
  throw new InvalidParametersError(
    `invalid value ${shown}: $bytes takes base64, $number takes "NaN" or "Infinity", and $object takes an object`
  )
}

function tagOf(value: object): string | undefined {
  const keys = Object.keys(value)
  return keys.length === 1 ? TAGS.find(tag => tag === keys[0]) : undefined
}

function mapFields(value: object, convert: (item: unknown) => unknown): Record<string, unknown> {
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, convert(item)]))
}
