import { VersionError } from '../../../common/index.ts'
import { copyContainers, isPlain } from '../values.ts'
import type { PersistentState } from './patches.ts'
import { type StandardSchema, type StateSpec, validate, versioned } from './schema.ts'
import { decodeFields, fieldsOf, StateTracker, sameFields } from './state-tracker.ts'

/** At most this many unknown fields are reported, each with a path of at most this length. */
export const MAX_UNKNOWN_PATHS = 20
export const MAX_PATH_LENGTH = 200

type Schema = StandardSchema<unknown, unknown>

/** The encoded initial state that each schema produced first. */
const firstInitialStates = new WeakMap<Schema, Map<string, Uint8Array> | 'varies'>()

/** The state that an activation starts with. */
export interface OpenedState {
  state: unknown
  kept: StateTracker
  /** Paths of stored fields that the schema does not know, such as `profile.name`. */
  unknownPaths: string[]
}

/**
 * Migrates and validates the stored state, or creates the state of a new actor.
 *
 * Validators strip fields that they do not know, which would delete stored data after a field is renamed without a migration. Such
 * fields are therefore put back: nested ones into the state itself, so that they follow their object when a handler moves or copies it,
 * and top-level ones into `StateTracker`, so that they also survive a handler that replaces the whole state.
 *
 * @param encode - wraps the encoding of the state, so that the caller can choose the error for a state that is not serializable
 * @throws VersionError if the stored state is newer than the code, or a migration is missing
 * @throws InvalidParametersError if the state does not match the schema
 */
export async function openState(
  spec: StateSpec<unknown>,
  { name, key }: { name: string; key: string },
  stored: PersistentState | undefined,
  encode: <T>(run: () => T) => T
): Promise<OpenedState> {
  const { schema, version, initial } = versioned(spec)
  if (stored === undefined) {
    const parsed = await validate(schema, initial === undefined ? {} : initial(key), `the initial state of ${name}`)
    const fields = encode(() => fieldsOf(parsed))
    // A default, `initial` or a migration may give every actor the same object.
    const state = decodeFields({ version, fields }).value
    // A caller that has read the initial state must get the same one next time, so it is stored unless it is always the same.
    const save = initial !== undefined || (await hasGeneratedDefaults(schema, fields, name))
    return { state, kept: encode(() => new StateTracker(version, undefined, state, { save })), unknownPaths: [] }
  }
  const { state: loaded, unknown, unknownPaths } = await load(spec, name, stored)
  const fields = encode(() => fieldsOf(loaded))
  const state = decodeFields({ version, fields }).value
  let save = false
  if (!sameFields(stored.fields, new Map([...encode(() => fieldsOf(unknown)), ...fields]))) {
    // A default or a migration may generate a value, such as a random id or a timestamp. A caller that has read it must get the same
    // value next time, so it has to be stored. Loading twice detects that; the pause lets the clock advance in between.
    await new Promise(resolve => setTimeout(resolve, 2))
    const again = await load(spec, name, stored)
    save = !encode(() => sameFields(fields, fieldsOf(again.state)))
  }
  return { state, kept: encode(() => new StateTracker(version, stored, state, { unknown, save })), unknownPaths }
}

/** Returns whether the schema has ever produced two different initial states, as a default with a random id or a timestamp does. */
async function hasGeneratedDefaults(schema: Schema, fields: Map<string, Uint8Array>, name: string): Promise<boolean> {
  let first = firstInitialStates.get(schema)
  if (first === undefined) {
    // The pause lets the clock advance. Later actors are compared with this state, so they need none.
    await new Promise(resolve => setTimeout(resolve, 2))
    first = fieldsOf(await validate(schema, {}, `the initial state of ${name}`))
  }
  const varies = first === 'varies' || firstInitialStates.get(schema) === 'varies' || !sameFields(first, fields)
  firstInitialStates.set(schema, varies ? 'varies' : first)
  return varies
}

async function load(
  spec: StateSpec<unknown>,
  name: string,
  stored: PersistentState
): Promise<{ state: unknown; unknown: Record<string, unknown>; unknownPaths: string[] }> {
  const { schema, version, migrations = {} } = versioned(spec)
  if (stored.version > version) {
    throw new VersionError(`the state of ${name} has version ${stored.version} and this code knows ${version}: deploy the newer code again`)
  }
  let { value } = decodeFields(stored)
  for (let v = stored.version; v < version; v++) {
    const migrate = Object.hasOwn(migrations, v) ? migrations[v] : undefined
    if (migrate === undefined) throw new VersionError(`the state of ${name} has version ${v} and no migration leads from it to ${v + 1}`)
    value = migrate(value)
  }
  // Some validators strip fields from their input in place.
  const before = copyContainers(value)
  const parsed = await validate(schema, value, `the state of ${name}`)
  const unknownPaths: string[] = []
  const state = withUnknownFields(before, parsed, '', unknownPaths)
  if (unknownPaths.length === 0) return { state: parsed, unknown: {}, unknownPaths }
  if (!isPlain(parsed) || !isPlain(state)) return { state, unknown: {}, unknownPaths }
  const entries = (known: boolean) => Object.entries(state).filter(([field]) => Object.hasOwn(parsed, field) === known)
  return { state: Object.fromEntries(entries(true)), unknown: Object.fromEntries(entries(false)), unknownPaths }
}

/** Returns `parsed` with the fields of `stored` that validation removed, and adds their paths to `paths`. */
function withUnknownFields(stored: unknown, parsed: unknown, prefix: string, paths: string[]): unknown {
  if (Array.isArray(stored) && Array.isArray(parsed) && stored.length === parsed.length) {
    return parsed.map((item, i) => withUnknownFields(stored[i], item, `${prefix}${i}.`, paths))
  }
  if (stored instanceof Map && parsed instanceof Map) {
    return new Map([...parsed].map(([key, item]) => [key, withUnknownFields(stored.get(key), item, `${prefix}${String(key)}.`, paths)]))
  }
  if (stored instanceof Set && parsed instanceof Set)
    return new Set(withUnknownFields([...stored], [...parsed], prefix, paths) as unknown[])
  if (!isPlain(stored) || !isPlain(parsed)) return parsed
  const fields = new Map(Object.entries(parsed))
  for (const [field, value] of Object.entries(stored)) {
    if (fields.has(field)) fields.set(field, withUnknownFields(value, fields.get(field), `${prefix}${field}.`, paths))
    else if (value !== undefined) {
      fields.set(field, value)
      if (paths.length < MAX_UNKNOWN_PATHS) paths.push(`${prefix}${field}`.slice(0, MAX_PATH_LENGTH))
    }
  }
  return Object.fromEntries(fields)
}
