import { checkFormatVersion, MalformedError } from '../../../common/index.ts'
import type { KeyValue } from '../../../mesh/index.ts'
import { decodePatch, encodePatch, encodeState, isTimer, mergePatches, nextTimer } from '../../state/index.ts'
import { decodeValue, encodeValue } from '../../values.ts'
import { createReplica, type ReplicaChange, type ReplicaState, type Snapshot } from '../replica-core.ts'
import { fold, open } from '../snapshot.ts'
import { isEmpty, LOOP, MARK } from './markers.ts'

const ROW_FORMAT = 1
/** Every change rewrites the row with its log, so a longer log is merged into one entry. */
const MAX_LOG_ENTRIES = 4
/** A log is moved into the snapshot when it exceeds this size for each block of the snapshot, up to this many blocks. */
const LOG_BYTES_PER_BLOCK = 16 * 1024
const MAX_LOG_BLOCKS = 16
const MAX_CACHED_BYTES = 2048
/** The number of digits of a time in the index of due actors. */
const DUE_DIGITS = 16

export type Write = [key: string, value: Uint8Array | undefined]

/** Why a passivated actor will need its owner: the time at which it must be woken, that it has no state and can be deleted, or never. */
type Attention = number | 'empty' | null
type Encoded = [format: unknown, epoch: number, seq: number, attention: Attention, cids: string[], log: Uint8Array[]]

/** Returns the key in the index of due actors before which all actors that are due at `time` are listed. */
export function dueKey(prefix: string, time: number): string {
  return `${prefix}d/${String(time).padStart(DUE_DIGITS, '0')}`
}

/** Returns the actor's key from a key of either index. */
export function keyOfIndex(prefix: string, indexKey: string): string {
  return indexKey.slice(prefix.length + (indexKey[prefix.length] === 'd' ? DUE_DIGITS + 3 : 2))
}

/**
 * One node's replica of one actor in a partition, for as long as it is being read or changed. These keys follow the partition's prefix:
 *
 * - `r/KEY` has the position, the log and the list of blocks. A small state consists of a log alone.
 * - `c/CID/KEY` has a block of the snapshot.
 * - `d/TIME/KEY` exists if the actor must be woken at that time, and `e/KEY` if it has no state.
 */
export class Row {
  readonly state: ReplicaState = createReplica()
  readonly #store: KeyValue
  readonly #prefix: string
  readonly #key: string
  /** What is on disk once the last writes have succeeded. */
  #stored: { attention: Attention; cids: string[] } = { attention: null, cids: [] }
  #changed = false
  /** Whether the changes may have affected the actor's entry in the indexes. */
  #reindex = true

  /** @throws MalformedError if a newer release has written the row */
  constructor(store: KeyValue, prefix: string, key: string) {
    this.#store = store
    this.#prefix = prefix
    this.#key = key
    const bytes = store.get(`${prefix}r/${key}`)
    if (bytes === undefined) return
    const [format, epoch, seq, attention, cids, log] = decodeValue(bytes, 'replica') as Encoded
    checkFormatVersion('the replica of an actor in the state folder', format, ROW_FORMAT)
    this.state = { fence: epoch, held: { epoch, seq }, base: this.#blocks(cids), log }
    this.#stored = { attention, cids }
    this.#reindex = attention === 'empty'
  }

  /** Whether the replica takes so little memory that it can be cached. */
  get small(): boolean {
    return this.state.base.length === 0 && this.state.log.reduce((sum, entry) => sum + entry.length, 0) <= MAX_CACHED_BYTES
  }

  /** Whether the replica on disk has no state. It then only hides older replicas of an erased actor. */
  get empty(): boolean {
    return this.#stored.attention === 'empty'
  }

  /** Notes a change that the replica's state machine has made to `state`. */
  note(change: ReplicaChange): void {
    // Fences are stored for the whole partition.
    if (change.type === 'fence') return
    this.#changed = true
    this.#reindex ||= change.type === 'install' || change.entries.some(affectsIndex)
  }

  /**
   * Returns the writes that store the changes since the last call. If they fail, this object must be discarded.
   *
   * @throws MalformedError if the state cannot be decoded
   */
  writes(): Write[] {
    if (!this.#changed) return []
    const { state } = this
    const attention = this.#reindex ? this.#attention() : this.#stored.attention
    if (attention === 'empty') Object.assign(state, { base: [], log: [] })
    else this.#compact()
    const cids = state.base.map(block => block.cid)
    const row: Encoded = [ROW_FORMAT, state.held.epoch, state.held.seq, attention, cids, state.log]
    const writes = this.#otherWrites(attention, state.base)
    writes.push([`${this.#prefix}r/${this.#key}`, encodeValue(row, 'replica', Infinity)])
    this.#stored = { attention, cids }
    this.#changed = false
    this.#reindex = attention === 'empty'
    return writes
  }

  /** Returns the writes that delete the replica. */
  deletion(): Write[] {
    return [...this.#otherWrites(null, []), [`${this.#prefix}r/${this.#key}`, undefined]]
  }

  #attention(): Attention {
    const state = open(this.state.base, this.state.log)
    if (state === undefined || isEmpty(state)) return 'empty'
    const due = state.fields.has(LOOP) ? 0 : nextTimer(state.fields)
    return due === undefined ? null : Math.min(Math.max(0, Math.ceil(due) || 0), Number.MAX_SAFE_INTEGER)
  }

  /** Shortens the log. An owner never asks for single entries of a log that it has read, so entries can be merged. */
  #compact(): void {
    const { state } = this
    const limit = LOG_BYTES_PER_BLOCK * Math.min(MAX_LOG_BLOCKS, state.base.length + 1)
    const isLarge = () => state.log.reduce((sum, entry) => sum + entry.length, 0) > limit
    if (state.log.length > (isLarge() ? 1 : MAX_LOG_ENTRIES)) {
      state.log = [
        state.base.length === 0 ? encodeState(open([], state.log)!) : encodePatch(state.log.map(decodePatch).reduce(mergePatches))
      ]
    }
    if (isLarge()) Object.assign(state, { base: fold(state.base, state.log), log: [] })
  }

  /** Returns the writes that update the indexes and the blocks. */
  #otherWrites(attention: Attention, base: Snapshot): Write[] {
    const writes: Write[] = []
    const stored = this.#stored
    if (attention !== stored.attention) {
      if (stored.attention !== null) writes.push([this.#indexKey(stored.attention), undefined])
      if (attention !== null) writes.push([this.#indexKey(attention), MARK])
    }
    for (const cid of stored.cids) if (!base.some(block => block.cid === cid)) writes.push([this.#blockKey(cid), undefined])
    for (const block of base) if (!stored.cids.includes(block.cid)) writes.push([this.#blockKey(block.cid), block.bytes])
    return writes
  }

  #indexKey(attention: number | 'empty'): string {
    return attention === 'empty' ? `${this.#prefix}e/${this.#key}` : `${dueKey(this.#prefix, attention)}/${this.#key}`
  }

  #blockKey(cid: string): string {
    return `${this.#prefix}c/${cid}/${this.#key}`
  }

  /** Returns blocks that are read from disk on demand, because most changes do not need them. */
  #blocks(cids: string[]): Snapshot {
    const read = (cid: string) => {
      const bytes = this.#store.get(this.#blockKey(cid))
      if (bytes !== undefined) return bytes
      throw new MalformedError(`a block of the actor ${this.#key} is missing from the state folder; delete the folder and join again`)
    }
    return cids.map(cid => {
      let bytes: Uint8Array | undefined
      return {
        cid,
        get bytes() {
          bytes ??= read(cid)
          return bytes
        }
      }
    })
  }
}

/** Whether a change may leave the state empty, or alter the time at which the actor must be woken. */
function affectsIndex(entry: Uint8Array): boolean {
  const { set, del } = decodePatch(entry)
  const wakes = (field: string) => field === LOOP || isTimer(field)
  return set.length === 0 || set.some(([field]) => wakes(field)) || del.some(wakes)
}
