import { checkFormatVersion, MalformedError } from '../../common/index.ts'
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

/** The changes of one or more turns. A field that is both deleted and set moves to the end of the state. */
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
  for (const [name, bytes] of second.set) set.set(name, bytes)
  return { version: second.version, set: [...set], del: [...del] }
}

/** Returns the patch that turns `before` into `after`, including the order of the fields. */
export function patchBetween(before: PersistentState['fields'], { version, fields }: PersistentState): Patch {
  const patch: Patch = { version, set: [], del: [...before.keys()].filter(name => !fields.has(name)) }
  const positions = new Map([...before.keys()].map((name, position) => [name, position]))
  // Once a field has been appended, all that follow it must be appended too.
  let last = -1
  for (const [name, bytes] of fields) {
    const position = positions.get(name) ?? -1
    const stays = isIndex(name) || position > last
    if (!isIndex(name)) last = stays ? position : Number.POSITIVE_INFINITY
    if (!stays && position >= 0) patch.del.push(name)
    if (!stays || !sameBytes(before.get(name), bytes)) patch.set.push([name, bytes])
  }
  return patch
}

/** JavaScript sorts the keys that are array indices, so their stored order does not matter. */
function isIndex(field: string): boolean {
  return /^s(0|[1-9]\d{0,9})$/.test(field) && Number(field.slice(1)) < 2 ** 32 - 1
}

export function sameBytes(a: Uint8Array | undefined, b: Uint8Array): a is Uint8Array {
  return a === b || (a !== undefined && Buffer.compare(a, b) === 0)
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
