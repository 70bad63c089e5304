import { isDeepStrictEqual } from 'node:util'
import { InvalidParametersError, VersionError } from '../../common/index.ts'
import { copyContainers } from '../values.ts'
import { parseState } from './parse-state.ts'
import type { PersistentState } from './patches.ts'
import { describeIssue, type StandardSchema, type StateSpec, validate, versioned } from './schema.ts'
import { decodeFields, fieldsOf, StateTracker, sameFields, type TrackerOptions } from './state-tracker.ts'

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
  const track = (state: unknown, options: TrackerOptions, unknownPaths: string[]): OpenedState => {
    const kept = encode(() => new StateTracker(version, stored, state, { ...options, storeEmpty: initial !== undefined }))
    return { state: kept.state, kept, unknownPaths }
  }
  if (stored === undefined) {
    const state = await initialState(schema, initial === undefined ? {} : initial(key), name)
    const fields = encode(() => fieldsOf(state))
    // A caller that has read the initial state must get the same one next time, so it is stored unless it is always the same.
    return track(state, { save: initial !== undefined || (await hasGeneratedDefaults(schema, fields, name)) }, [])
  }
  const { state, unknown, unknownPaths, isAsStored } = await load(spec, name, stored)
  let save = false
  if (!isAsStored) {
    // A default or a migration may generate a value, such as a random id or a timestamp. A caller that has read it must get the same
    // value next time, so it has to be stored. Loading twice detects that; the pause lets the clock advance in between.
    await new Promise(resolve => setTimeout(resolve, 2))
    const again = await load(spec, name, stored)
    save = !encode(() => sameFields(fieldsOf(state), fieldsOf(again.state)))
  }
  return track(state, { unknown, save }, unknownPaths)
}

async function initialState(schema: Schema, input: unknown, name: string): Promise<unknown> {
  const state = await validate(schema, input, `the initial state of ${name}`)
  // zod does not parse a default, so the defaults inside of it would otherwise appear only at the next activation.
  const parsed = await parseState(schema, state, copyContainers(state))
  return parsed.issues === undefined && parsed.value.isValid ? parsed.value.state : state
}

/** Returns whether the schema has ever produced two different initial states, as a default with a random id or a timestamp does. */
async function hasGeneratedDefaults(schema: Schema, fields: Map<string, Uint8Array>, name: string): Promise<boolean> {
  let first = firstInitialStates.get(schema)
  if (first === undefined) {
    // The pause lets the clock advance. Later actors are compared with this state, so they need none.
    await new Promise(resolve => setTimeout(resolve, 2))
    first = fieldsOf(await initialState(schema, {}, name))
  }
  const varies = first === 'varies' || firstInitialStates.get(schema) === 'varies' || !sameFields(first, fields)
  firstInitialStates.set(schema, varies ? 'varies' : first)
  return varies
}

async function load(
  spec: StateSpec<unknown>,
  name: string,
  stored: PersistentState
): Promise<{ state: unknown; unknown: Record<string, unknown>; unknownPaths: string[]; isAsStored: boolean }> {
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
  const parsed = await parseState(schema, value, copyContainers(value))
  if (parsed.issues !== undefined) throw new InvalidParametersError(describeIssue(`the state of ${name}`, parsed))
  const { state, unknownFields, unknownPaths } = parsed.value
  const isAsStored = stored.version === version && (state === value || isDeepStrictEqual(state, value))
  if (unknownFields.length === 0) return { state, unknown: {}, unknownPaths, isAsStored }
  const hidden = new Set(unknownFields)
  const part = (isHidden: boolean) =>
    Object.fromEntries(Object.entries(state as object).filter(([field]) => hidden.has(field) === isHidden))
  return { state: part(false), unknown: part(true), unknownPaths, isAsStored }
}
