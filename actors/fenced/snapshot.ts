import { decodeFirst } from 'cborg'
import { hash32, MalformedError } from '../../common/index.ts'
import { contentId } from '../content.ts'
import { applyPatch, decodePatch, encodePatch, isTimer, nextTimer, type PersistentState, patchOf } from '../state/index.ts'
import { ValueTokenizer } from '../value-strings.ts'
import type { Block, Snapshot } from './replica-core.ts'

export const MAX_BLOCK_BYTES = 256 * 1024
/** Small fields are stored together in groups of about this size. */
const GROUP_BYTES = 64 * 1024
const NO_BYTES = new Uint8Array(0)

/** Compacts a snapshot and its log into a new snapshot. */
export function fold(base: Snapshot, log: readonly Uint8Array[]): Snapshot {
  const state = open(base, log)
  return state === undefined ? base : cut(state)
}

/** Applies a log to a snapshot and returns the state, or undefined if both are empty. @throws MalformedError */
export function open(base: Snapshot, log: readonly Uint8Array[]): PersistentState | undefined {
  if (base.length === 0 && log.length === 0) return undefined
  const state: PersistentState = { version: 1, fields: new Map() }
  let rest: Uint8Array = base.length === 1 ? base[0]!.bytes : Buffer.concat(base.map(b => b.bytes))
  while (rest.length > 0) {
    let patch: unknown
    try {
      ;[patch, rest] = decodeFirst(rest, { tokenizer: new ValueTokenizer(rest) })
    } catch (error) {
      throw new MalformedError(`malformed snapshot: ${(error as Error).message.slice(0, 200)}`)
    }
    applyPatch(state, patchOf(patch))
  }
  for (const entry of log) applyPatch(state, decodePatch(entry))
  return state
}

/**
 * Divides a state into blocks, which together hold a sequence of CBOR patches. Each large field has its own patch and small fields are
 * grouped, so that a turn leaves most blocks unchanged. If there are several patches, a first one with empty values gives the fields their
 * order.
 */
export function cut(state: PersistentState): Snapshot {
  const fields = [...state.fields]
  const small = fields.filter(([, bytes]) => bytes.length < GROUP_BYTES)
  const size = small.reduce((sum, [name, bytes]) => sum + name.length + bytes.length, 0)
  // The number of groups is a power of two, so fields stay in their groups until the total size doubles.
  const groups: [string, Uint8Array][][] = Array.from({ length: 2 ** Math.ceil(Math.log2(Math.max(1, size / GROUP_BYTES))) }, () => [])
  for (const field of small) groups[hash32(field[0], 3) % groups.length]!.push(field)
  for (const field of fields) if (field[1].length >= GROUP_BYTES) groups.push([field])
  if (groups.length > 1 && fields.length > 1) groups.unshift(fields.map(([name]) => [name, NO_BYTES]))
  const blocks: Block[] = []
  for (const set of groups) {
    if (set.length === 0 && state.fields.size > 0) continue
    const bytes = encodePatch({ version: state.version, set, del: [] })
    for (let at = 0; at < bytes.length; at += MAX_BLOCK_BYTES) {
      const part = bytes.subarray(at, at + MAX_BLOCK_BYTES)
      blocks.push({ cid: contentId(part), bytes: part })
    }
  }
  return blocks
}

/** Caches the timer fields of each snapshot. Most changes go to the log, so a snapshot is decoded only once. */
const timers = new WeakMap<Snapshot, Map<string, Uint8Array>>()

/** Returns when the next timer of a state is due, in milliseconds since 1970, or undefined if it has none. */
export function nextDue(base: Snapshot, log: readonly Uint8Array[]): number | undefined {
  const known = timers.get(base) ?? new Map([...(open(base, [])?.fields ?? [])].filter(([name]) => isTimer(name)))
  timers.set(base, known)
  const state = { version: 1, fields: new Map(known) }
  for (const entry of log) applyPatch(state, decodePatch(entry))
  return nextTimer(state.fields)
}
