import { TooLargeError } from '../../common/index.ts'
import { decodeValue, encodeCanonical, encodeForStorage, encodeValue, isPlain } from '../values.ts'
import { Ownership } from './ownership.ts'
import { type Patch, type PersistentState, patchBetween, sameBytes } from './patches.ts'
import { Savepoint } from './savepoint.ts'

/** The largest persistent state, in bytes. Larger data belongs in several actors or in files. */
export const MAX_STATE = 32 * 1024 * 1024
/** The largest state that a node receives. Timers and the encoding add to the size of the fields. */
export const MAX_ENCODED_STATE = 2 * MAX_STATE
const SMALL_FIELDS = 1000
const SMALL_BYTES = 64 * 1024

/** A validated state that is about to be committed. */
export interface Commit {
  /** The encoded fields, or undefined if they equal the last commit. */
  fields: Map<string, Uint8Array> | undefined
  savepoint: Savepoint
  /** Whether no handler or loop was using the state. */
  atRest: boolean
}

export interface TrackerOptions {
  /** Stored top-level fields that are missing from the state and must survive writes. */
  unknown?: Record<string, unknown>
  /** Whether to store the state even if no turn changes it. By default only a new actor's state is stored. */
  save?: boolean
  /** Whether an object without fields must be stored, because a new actor would begin with something else. */
  storeEmpty?: boolean
}

/**
 * The persistent state of one activation, field by field as it was last committed. Changes are found by comparing it with a
 * savepoint, so handlers may change the state in place.
 *
 * The state in memory can differ from the stored state from the start, because the schema adds defaults and migrations run when the
 * actor is activated. Those differences are written only together with a real change, so a read leaves the stored state untouched.
 */
export class StateTracker {
  readonly ownership = new Ownership()
  /** Whether no handler or loop was using the state at the last commit. */
  atRest = true
  readonly #version: number
  #storeEmpty: boolean
  /** Stored fields that the schema does not know. Handlers do not see them, and every write carries them along. */
  readonly #unknown: Map<string, Uint8Array>
  /** The encoded fields of the state in memory at the last commit. */
  #fields: Map<string, Uint8Array>
  /** The stored state, as of the last patch. */
  #stored: PersistentState | undefined
  #dirty: boolean
  #savepoint: Savepoint

  /** @param state - the state that the activation starts with, in the current version. Handlers get {@link state}, which is a copy */
  constructor(
    version: number,
    stored: PersistentState | undefined,
    state: unknown,
    { unknown = {}, save = stored === undefined, storeEmpty = false }: TrackerOptions = {}
  ) {
    this.#version = version
    this.#unknown = encodeFields(unknown)
    this.#fields = encodeFields(state)
    this.#stored = stored
    this.#dirty = save
    this.#storeEmpty = storeEmpty
    const own = this.ownership.copy(state)
    dropUndefinedFields(own)
    this.#savepoint = new Savepoint(own)
  }

  /** The state object of the last commit. */
  get state(): unknown {
    return this.#savepoint.state
  }

  /** Whether comparing the state with the last commit takes negligible time. */
  get isSmall(): boolean {
    return this.#fields.size <= SMALL_FIELDS && sizeOf(this.#fields) <= SMALL_BYTES
  }

  /** Whether `state` consists of the same objects with the same values as at the last commit. */
  matches(state: unknown): boolean {
    return this.#savepoint.matches(state)
  }

  /** Returns the encoded fields of `state`, or undefined if they equal the last commit. Throws as {@link fieldsOf} does. */
  changes(state: unknown): Map<string, Uint8Array> | undefined {
    const unchanged = this.#savepoint.unchangedFields(state)
    const fields = encodeFields(state, encodeForStorage, name => (unchanged.has(name) ? this.#fields.get(`s${name}`) : undefined))
    let changed = fields.size !== this.#fields.size
    const order = this.#fields.keys()
    for (const [name, bytes] of fields) {
      if (order.next().value !== name) changed = true
      const before = this.#fields.get(name)
      // Reusing the buffer lets `patch` skip the field without comparing it again.
      if (sameBytes(before, bytes)) fields.set(name, before)
      else changed = true
    }
    if (!changed) return undefined
    if (this.#unknown.size > 0) checkSize(new Map([...this.#unknown, ...fields]))
    return fields
  }

  commit({ fields, savepoint, atRest }: Commit): void {
    this.#savepoint = savepoint
    this.atRest = atRest
    if (fields === undefined) return
    // A field that a handler has written belongs to the handler from now on.
    for (const name of this.#unknown.keys()) if (fields.has(name)) this.#unknown.delete(name)
    this.#fields = fields
    this.#dirty = true
  }

  /** Commits the removal of every field. */
  erase(): void {
    this.#unknown.clear()
    this.#storeEmpty = false
    this.#fields = new Map()
    this.#dirty = true
  }

  /** Rolls back to the last commit. References to the state's objects stay valid. */
  restore(): unknown {
    try {
      this.#savepoint.restore()
    } catch {
      // The turn has frozen an object or detached a buffer, so the state needs new objects.
      this.#savepoint = new Savepoint(join(this.#fields, this.state))
    }
    return this.state
  }

  /** Returns what has been committed since the last call. */
  patch(): Patch | undefined {
    if (!this.#dirty) return undefined
    const before = this.#stored?.fields ?? new Map<string, Uint8Array>()
    const fields = this.#unknown.size === 0 ? this.#fields : new Map([...this.#unknown, ...this.#fields])
    this.#stored = { version: this.#version, fields: fields.size === 0 && this.#storeEmpty ? fieldsOf({}) : fields }
    this.#dirty = false
    return patchBetween(before, this.#stored)
  }
}

/** Whether two sets of encoded fields hold the same value, in whatever order its keys are. */
export function sameFields(a: Map<string, Uint8Array>, b: Map<string, Uint8Array>): boolean {
  const canonical = (bytes: Uint8Array) => encodeCanonical(decodeValue(bytes, 'stored state'), 'stored state', MAX_ENCODED_STATE)
  const same = (first: Uint8Array, second: Uint8Array) =>
    first.length === second.length && (Buffer.compare(first, second) === 0 || sameBytes(canonical(first), canonical(second)))
  return a.size === b.size && [...b].every(([name, bytes]) => a.has(name) && same(a.get(name)!, bytes))
}

/** Decodes a stored state. */
export function decodeFields(kept: PersistentState): { version: number; value: unknown } {
  return { version: kept.version, value: join(kept.fields) }
}

/**
 * Encodes a state. Each property of a plain object becomes a field named `s` plus its name. Any other value becomes the single field `v`,
 * and so does an empty object, because an actor without fields is a new one.
 *
 * @throws InvalidParametersError if the state is not serializable, TooLargeError
 */
export function fieldsOf(state: unknown): Map<string, Uint8Array> {
  const fields = encodeFields(state)
  return fields.size > 0 ? fields : fields.set('v', encodeValue({}, 'state'))
}

/** Removes the top-level fields that are not stored because they have no value. */
export function dropUndefinedFields(state: unknown): void {
  if (isPlain(state)) for (const name of Object.keys(state)) if (state[name] === undefined) Reflect.deleteProperty(state, name)
}

/** @param known - returns the bytes of a property that need not be encoded again */
function encodeFields(
  state: unknown,
  encode: typeof encodeForStorage = encodeValue,
  known?: (name: string) => Uint8Array | undefined
): Map<string, Uint8Array> {
  const fields = new Map<string, Uint8Array>()
  if (!isPlain(state)) fields.set('v', encode(state, 'state', MAX_STATE))
  for (const [name, value] of isPlain(state) ? Object.entries(state) : []) {
    if (value !== undefined) fields.set(`s${name}`, known?.(name) ?? encode(value, `state's field ${name}`, MAX_STATE))
  }
  checkSize(fields)
  return fields
}

function sizeOf(fields: Map<string, Uint8Array>): number {
  let bytes = 0
  for (const [name, value] of fields) bytes += name.length + value.length
  return bytes
}

function checkSize(fields: Map<string, Uint8Array>): void {
  const bytes = sizeOf(fields)
  if (bytes > MAX_STATE) throw new TooLargeError(`the state may hold ${MAX_STATE} bytes, not ${bytes}: split it across several actors`)
}

/** Decodes fields into a state. @param into - an object to overwrite with the result, if it is mutable */
function join(fields: Map<string, Uint8Array>, into?: unknown): unknown {
  const whole = fields.get('v')
  if (whole !== undefined) return decodeValue(whole, 'stored state')
  const reusable = isPlain(into) && Object.isExtensible(into)
  const state = (reusable ? into : {}) as Record<string, unknown>
  for (const name of Object.keys(state)) delete state[name]
  for (const [name, bytes] of fields) {
    Object.defineProperty(state, name.slice(1), {
      value: decodeValue(bytes, `stored field ${name.slice(1)}`),
      enumerable: true,
      writable: true,
      configurable: true
    })
  }
  return state
}
