import { checkFormatVersion, MalformedError } from '../../../common/index.ts'
import { decodeValue, encodeValue } from '../values.ts'

/**
 * Format version of patches, and so of everything that is built from them: logs, snapshots and passivated states. It is the fourth
 * element of a patch. A patch with three elements is version 1.
 */
const PATCH_FORMAT = 1

/** An actor's persistent state in its stored form, with each field encoded as CBOR. */
export interface PersistentState {
  /** Version of the definition's schema. */
  version: number
  fields: Map<string, Uint8Array>
}

/** The changes of one or more turns. */
export interface Patch {
  version: number
  set: [string, Uint8Array][]
  del: string[]
}

/** Changes `state` in place. */
export function applyPatch(state: PersistentState, patch: Patch): void {
  state.version = patch.version
  for (const name of patch.del) state.fields.delete(name)
  for (const [name, bytes] of patch.set) state.fields.set(name, bytes)
}

/** Returns a patch with the same effect as applying `first` and then `second`. */
export function mergePatches(first: Patch | undefined, second: Patch): Patch {
  if (first === undefined) return second
  const set = new Map(first.set)
  const del = new Set(first.del)
  for (const name of second.del) {
    set.delete(name)
    del.add(name)
  }
  for (const [name, bytes] of second.set) {
    set.set(name, bytes)
    del.delete(name)
  }
  return { version: second.version, set: [...set], del: [...del] }
}

export function encodePatch(patch: Patch): Uint8Array {
  return encodeValue([patch.version, patch.set, patch.del, PATCH_FORMAT], 'state patch', Number.POSITIVE_INFINITY)
}

/** @throws MalformedError */
export function decodePatch(bytes: Uint8Array): Patch {
  return patchOf(decodeValue(bytes, 'state patch'))
}

/** @throws MalformedError */
export function patchOf(value: unknown): Patch {
  if (Array.isArray(value)) checkFormatVersion('the stored state of an actor', value[3], PATCH_FORMAT)
  if (!Array.isArray(value) || !Number.isSafeInteger(value[0]) || !isPairs(value[1]) || !isStrings(value[2])) {
    throw new MalformedError('malformed actor state: expected a version, changed fields and deleted fields')
  }
  return { version: value[0], set: value[1], del: value[2] }
}

export function encodeState(state: PersistentState): Uint8Array {
  return encodePatch({ version: state.version, set: [...state.fields], del: [] })
}

/** @throws MalformedError */
export function decodeState(bytes: Uint8Array): PersistentState {
  const { version, set } = decodePatch(bytes)
  return { version, fields: new Map(set) }
}

function isPairs(value: unknown): value is [string, Uint8Array][] {
  return Array.isArray(value) && value.every(p => Array.isArray(p) && typeof p[0] === 'string' && p[1] instanceof Uint8Array)
}

function isStrings(value: unknown): value is string[] {
  return Array.isArray(value) && value.every(x => typeof x === 'string')
}
