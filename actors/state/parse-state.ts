import { isPlain } from '../values.ts'
import { isObject, sameValue } from './containers.ts'
import type { StandardResult, StandardSchema } from './schema.ts'

/** At most this many unknown fields are reported, each with a path of at most this length. */
export const MAX_UNKNOWN_PATHS = 20
export const MAX_PATH_LENGTH = 200

export interface ParsedState {
  /** The schema's output with the fields that it stripped. The parts that the schema did not change are those of the input. */
  state: unknown
  /** The top-level fields that the schema does not know. */
  unknownFields: string[]
  /** Paths of all such fields, such as `profile.name`. */
  unknownPaths: string[]
  /** Whether the schema accepts its output. */
  isValid: boolean
}

export type ParseResult = StandardResult<ParsedState>

/**
 * Applies the schema to a state. Commits and activations both do that, and a second application changes nothing, so an actor has the
 * same state before and after a passivation.
 *
 * @param input - a copy of `state` for the validator, because some strip fields in place
 * @returns a promise only if the schema is asynchronous
 */
export function parseState(schema: StandardSchema, state: unknown, input = state): ParseResult | Promise<ParseResult> {
  return andThen(schema['~standard'].validate(input), (first): ParseResult | Promise<ParseResult> => {
    if (first.issues !== undefined) return first
    const parsed = first.value
    if (sameValue(state, parsed)) return { value: { state, unknownFields: [], unknownPaths: [], isValid: true } }
    return andThen(schema['~standard'].validate(parsed), second => {
      const unknownPaths: string[] = []
      const merged = merge(state, parsed, second.issues === undefined ? second.value : parsed, '', unknownPaths)
      const unknownFields = isPlain(merged) && isPlain(parsed) ? Object.keys(merged).filter(name => !Object.hasOwn(parsed, name)) : []
      return { value: { state: merged, unknownFields, unknownPaths, isValid: second.issues === undefined } }
    })
  })
}

function andThen<T, R>(value: T | Promise<T>, next: (value: T) => R | Promise<R>): R | Promise<R> {
  return value instanceof Promise ? value.then(next) : next(value)
}

/**
 * Returns `parsed` with the fields of `given` that validation removed, and adds their paths to `paths`.
 *
 * @param again - the schema's output for `parsed`. Where it differs, a transform would change the value each time, so it is not applied
 */
function merge(given: unknown, parsed: unknown, again: any, prefix: string, paths: string[]): unknown {
  // zod does not parse a default, so only the second output has the defaults inside of it.
  if (given === undefined) return isObject(parsed) && isObject(again) ? again : parsed
  if (sameValue(given, parsed)) return given
  if (Array.isArray(given) && Array.isArray(parsed) && given.length === parsed.length)
    return parsed.map((item, i) => merge(given[i], item, again?.[i], `${prefix}${i}.`, paths))
  if (given instanceof Map && parsed instanceof Map && again instanceof Map)
    return new Map([...parsed].map(([key, item]) => [key, merge(given.get(key), item, again.get(key), `${prefix}${String(key)}.`, paths)]))
  if (given instanceof Set && parsed instanceof Set && again instanceof Set)
    return new Set(merge([...given], [...parsed], [...again], prefix, paths) as unknown[])
  if (!isPlain(given) || !isPlain(parsed)) return sameValue(parsed, again) ? parsed : given
  const fields = new Map(Object.entries(parsed))
  for (const [name, value] of fields) {
    fields.set(name, merge(Object.hasOwn(given, name) ? given[name] : undefined, value, again?.[name], `${prefix}${name}.`, paths))
  }
  for (const [name, value] of Object.entries(given)) {
    if (!fields.has(name) && value !== undefined) {
      fields.set(name, value)
      if (paths.length < MAX_UNKNOWN_PATHS) paths.push(`${prefix}${name}`.slice(0, MAX_PATH_LENGTH))
    }
  }
  return Object.fromEntries(fields)
}
