import { hash32, InvalidParametersError, MAX_RECORDS, OverloadedError } from '../../common/index.ts'
import { BUCKETS } from './messages.ts'
import { type SignedRecord, sizeOf } from './record.ts'

/** Who may write a key: only the node whose id is the key (`self`), the node that wrote it first (`first`), or any member (`any`). */
export type Ownership = 'self' | 'first' | 'any'

/** The settings for all records of one kind. */
export interface KindRule {
  owner: Ownership
  /** Whether every node persists these records across restarts. @default false */
  kept?: boolean
  /** Whether they are flushed in the background. That suits reports whose last version a power cut may lose. @default false */
  defersFlush?: boolean
  /** A multiplier on the store's limits. Raise it for records that free space or let running work finish in a full store. @default 1 */
  room?: number
}

/** The maximum total size of all records. */
const MAX_TOTAL_BYTES = 128 * 1024 * 1024
/** How long an expired record is retained, so that an older version with a later expiry is not accepted as new. */
const EXPIRED_RETENTION_MS = 3_600_000
/** The same, if every member is up and so has had the last version. */
export const SHORT_EXPIRED_RETENTION_MS = 60_000

/** The newest version of every record. Expired ones count as absent. */
export class RecordStore {
  readonly #records = new Map<string, SignedRecord>()
  readonly #rules = new Map<string, KindRule>()
  readonly #maxRecords: number
  #bytes = 0

  constructor(maxRecords = MAX_RECORDS) {
    this.#maxRecords = maxRecords
  }

  define(kind: string, rule: KindRule): void {
    this.#rules.set(kind, rule)
    for (const record of this.#records.values()) {
      if (record.kind === kind && rule.owner === 'self' && record.author !== record.key) this.remove(record)
    }
  }

  /** Returns the rule of a kind. A kind that is not defined on this node is still replicated, and any member may write it. */
  rule(kind: string): KindRule {
    return this.#rules.get(kind) ?? { owner: 'any' }
  }

  /** Returns the current version. An expired one is only returned if `expired` is true. */
  get(kind: string, key: string, now: number, expired = false): SignedRecord | undefined {
    const record = this.#records.get(idOf(kind, key))
    return record !== undefined && (expired || record.expiry > now) ? record : undefined
  }

  list(kind: string, now: number): SignedRecord[] {
    return Array.from(this.#records.values()).filter(r => r.kind === kind && r.expiry > now)
  }

  /** Returns whether `record` would replace the stored version. */
  isNews(record: Pick<SignedRecord, 'kind' | 'key' | 'author' | 'sequence'>, now: number): boolean {
    const { owner } = this.rule(record.kind)
    if (owner === 'self' && record.author !== record.key) return false
    const known = this.#records.get(idOf(record.kind, record.key))
    if (known === undefined) return true
    // If two nodes both wrote first, the smaller id wins on every node. The key is free again once the winner's record has expired.
    if (owner === 'first' && known.author !== record.author && known.expiry > now) return record.author < known.author
    if (record.sequence !== known.sequence) return record.sequence > known.sequence
    return record.author > known.author
  }

  /**
   * Stores a verified record and returns whether it was new.
   *
   * @param room - a multiplier on the store's limits
   * @throws OverloadedError when the store is full
   */
  accept(record: SignedRecord, now: number, room = this.rule(record.kind).room ?? 1): boolean {
    if (record.expiry <= now || !this.isNews(record, now)) return false
    const id = idOf(record.kind, record.key)
    const known = this.#records.get(id)
    const size = sizeOf(record) - (known === undefined ? 0 : sizeOf(known))
    if (this.#isFull(known === undefined, size, room)) {
      this.forget(now, 0)
      if (this.#isFull(known === undefined, size, room))
        throw new OverloadedError(
          `this mesh has reached its limit of ${this.#maxRecords} records; delete ended jobs with mesh rm, which frees their records within an hour`
        )
    }
    this.#records.set(id, record)
    this.#bytes += size
    return true
  }

  /** @throws InvalidParametersError when `author` may not write the key */
  checkOwner(kind: string, key: string, author: string, now: number): void {
    const { owner } = this.rule(kind)
    const known = this.get(kind, key, now)
    if (owner === 'self' && key !== author) throw new InvalidParametersError(`record ${kind}/${key} may be written only by ${key}`)
    if (owner === 'first' && known !== undefined && known.author !== author) {
      throw new InvalidParametersError(`record ${kind}/${key} belongs to ${known.author}`)
    }
  }

  /** Removes and returns the records that expired at least `after` ms ago. */
  forget(now: number, after = EXPIRED_RETENTION_MS): SignedRecord[] {
    const old = Array.from(this.#records.values()).filter(record => record.expiry + after <= now)
    for (const record of old) this.remove(record)
    return old
  }

  remove(record: SignedRecord): void {
    this.#records.delete(idOf(record.kind, record.key))
    this.#bytes -= sizeOf(record)
  }

  authors(): string[] {
    return [...new Set(Array.from(this.#records.values(), record => record.author))]
  }

  /** Removes and returns the records for which `isGone` holds. */
  removeWhere(isGone: (record: SignedRecord) => boolean): SignedRecord[] {
    const gone = Array.from(this.#records.values()).filter(isGone)
    for (const record of gone) this.remove(record)
    return gone
  }

  /** Returns one hash per bucket of unexpired records. Nodes with equal records have equal digests. */
  digest(now: number): number[] {
    const buckets = new Array<number>(BUCKETS).fill(0)
    for (const record of this.#records.values()) {
      if (record.expiry <= now) continue
      const bucket = bucketOf(record)
      buckets[bucket] = (buckets[bucket]! + hash32(`${record.kind}\n${record.key}\n${record.author}\n${record.sequence}`, 1)) >>> 0
    }
    return buckets
  }

  /** Returns the unexpired records in the given buckets. */
  inBuckets(buckets: Set<number>, now: number): SignedRecord[] {
    return Array.from(this.#records.values()).filter(r => r.expiry > now && buckets.has(bucketOf(r)))
  }

  #isFull(added: boolean, size: number, room: number): boolean {
    return (added && this.#records.size >= room * this.#maxRecords) || this.#bytes + size > room * MAX_TOTAL_BYTES
  }
}

function idOf(kind: string, key: string): string {
  return `${kind}\n${key}`
}

function bucketOf(record: { kind: string; key: string }): number {
  return hash32(idOf(record.kind, record.key), 2) % BUCKETS
}
