// Replicates signed records to all members, by these rules:
//
// - A node stores a record only after it has verified the signature and the author's certificate. Trainers cannot write records.
// - Nodes that have received the same unexpired versions choose the same winner, whatever the order of arrival (store.ts).
// - A record from more than 10 minutes in the future is refused, so a wrong clock cannot block a key for long.
// - An expired record counts as absent, but is retained for a while so that an older version cannot take its place.
//
// A record has a kind, a key, a sequence number that follows its author's clock, an expiry and a payload.
import { AbortedError, type Clock, type Logger, MalformedError, type Rng, shuffle, silentLogger } from '../../common/index.ts'
import { type Authority, CLOCK_TOLERANCE_MS, decodeChain, hasRetiredKey } from '../admission/index.ts'
import type { Control } from '../control/index.ts'
import type { KeyValue, State } from '../state/index.ts'
import { BUCKETS, Difference, Digest, type Entry, MAX_BATCH, Records as RecordsMessage, Wanted, Record as Wire } from './messages.ts'
import {
  CertificateCache,
  MAX_TTL_MS,
  type MeshRecord,
  RECORD_FORMAT,
  type SignedRecord,
  signRecord,
  sizeOf,
  toWire,
  verifyRecord
} from './record.ts'
import { type KindRule, RecordStore, SHORT_EXPIRED_RETENTION_MS } from './store.ts'

const PUSH_PROTOCOL = '/gradmesh/records/1.0.0'
const DIGEST_PROTOCOL = '/gradmesh/records-digest/1.0.0'
const WANTED_PROTOCOL = '/gradmesh/records-wanted/1.0.0'

/** The mean time between comparisons with a random member. */
const COMPARE_INTERVAL_MS = 2000
const COMPARE_TIMEOUT_MS = 5000
const DEFAULT_TTL_MS = 86_400_000
/** A node with fewer peers than this pushes a change to all of them. */
const SMALL_MESH = 8
/** A node with more peers pushes or forwards a change to this many random ones. */
const FANOUT = 3
/** The maximum size of the records in one message. */
const MAX_BATCH_BYTES = 1024 * 1024

export interface PutOptions {
  /** Milliseconds until the record counts as absent. @default a day */
  ttl?: number
  /** Whether this node persists the record, so that it replicates it again after a restart until it expires. @default false */
  durable?: boolean
}

/** Settings of {@link Records}. */
export interface RecordsInit {
  authority: Authority
  control: Control
  /** Returns the other members that are currently reachable. */
  peers(): string[]
  /** Whether every member of the mesh is up. */
  allMembersUp?(): boolean
  clock: Clock
  random: Rng
  /** Returns the time in milliseconds since 1970. @default Date.now */
  wallClock?: () => number
  /** The maximum number of records. @default 10000 */
  maxRecords?: number
  kv?: KeyValue
  deferFlush?: State['deferFlush']
  logger?: Logger
}

/** A map of signed, versioned, expiring records that is replicated on every member. */
export class Records {
  readonly #init: RecordsInit
  readonly #log: Logger
  readonly #store: RecordStore
  readonly #certificates = new CertificateCache()
  readonly #callbacks = new Map<string, Set<(record: MeshRecord) => void>>()
  readonly #cleanups: (() => void)[]
  /** Members whose records were refused for a reason that an operator can fix, which is logged once for each member. */
  readonly #warned = new Set<string>()
  #cancelTimer: () => void = () => {}
  #stopped = false

  constructor(init: RecordsInit) {
    this.#init = init
    this.#store = new RecordStore(init.maxRecords)
    this.#log = (init.logger ?? silentLogger).child('records')
    const { control } = init
    this.#cleanups = [
      control.onNotify(PUSH_PROTOCOL, (from, bytes) => this.#receive(from, RecordsMessage.decode(bytes))),
      control.handle(DIGEST_PROTOCOL, bytes => this.#answerDigest(Digest.decode(bytes))),
      control.handle(WANTED_PROTOCOL, bytes => this.#answerWanted(Wanted.decode(bytes)))
    ]
    this.#restore()
    this.#schedule()
  }

  /** Sets the rule for records of `kind`. Any member may write a kind that has no rule. */
  define(kind: string, rule: KindRule): void {
    this.#store.define(kind, rule)
  }

  /**
   * Writes a record and replicates it.
   *
   * @throws InvalidParametersError when it belongs to another node
   * @throws TooLargeError when it is over 64 KiB, OverloadedError when 10,000 records are held
   */
  put(kind: string, key: string, payload: Uint8Array, options: PutOptions = {}): MeshRecord {
    const { authority } = this.#init
    const now = this.#now()
    const author = authority.identity.peer
    this.#store.checkOwner(kind, key, author, now)
    const known = this.#store.get(kind, key, now, true)
    // The known version was written while this node's clock was ahead. Other nodes rejected it, and would reject any higher sequence too.
    if (known !== undefined && known.author === author && known.sequence > now + CLOCK_TOLERANCE_MS) {
      this.#store.remove(known)
      return this.put(kind, key, payload, options)
    }
    const expiry = Math.round(now + Math.min(MAX_TTL_MS, options.ttl ?? DEFAULT_TTL_MS))
    const record = signRecord({ kind, key, author, sequence: Math.max(now, (known?.sequence ?? 0) + 1), expiry, payload }, authority)
    this.#store.accept(record, now)
    if (options.durable || this.#store.rule(kind).kept) this.#save(record)
    this.#push([record], undefined)
    this.#emit(record)
    return record
  }

  get(kind: string, key: string): MeshRecord | undefined {
    return this.#store.get(kind, key, this.#now())
  }

  list(kind: string): MeshRecord[] {
    return this.#store.list(kind, this.#now())
  }

  /** Calls back for every new version, including those that this node writes. @returns a function that unsubscribes */
  on(kind: string, callback: (record: MeshRecord) => void): () => void {
    const set = this.#callbacks.get(kind) ?? new Set()
    this.#callbacks.set(kind, set.add(callback))
    return () => set.delete(callback)
  }

  /** Deletes the records of a node that is no longer a member. */
  forgetAuthor(author: string): void {
    this.#delete(author, record => record.author === author)
  }

  /** Deletes the records whose certificates depend on a shared key that has been replaced, and stops accepting such records. */
  forgetRetired(): void {
    const verdicts = new Map<string, boolean>()
    this.#certificates.clear()
    this.#delete('the nodes with a replaced key', ({ certificate }) => {
      const id = Buffer.from(certificate).toString('latin1')
      if (!verdicts.has(id)) verdicts.set(id, hasRetiredKey(decodeChain(certificate), this.#init.authority.retired))
      return verdicts.get(id)!
    })
  }

  /** Returns the nodes that have written any of the records. */
  authors(): string[] {
    return this.#store.authors()
  }

  /** Compares all records with `peer` and exchanges what differs. */
  async compare(peer: string, options: { signal?: AbortSignal } = {}): Promise<void> {
    const { control } = this.#init
    const ask = { ...options, deadline: COMPARE_TIMEOUT_MS }
    const digest = this.#store.digest(this.#now())
    const { buckets, entries } = Difference.decode(await control.request(peer, DIGEST_PROTOCOL, Digest.encode({ buckets: digest }), ask))
    if (buckets.length === 0) return
    const theirs = new Map(entries.map(entry => [`${entry.kind}\n${entry.key}`, entry]))
    const differing = this.#store.inBuckets(new Set(buckets), this.#now()).filter(record => {
      const entry = theirs.get(`${record.kind}\n${record.key}`)
      return entry === undefined || entry.sequence !== record.sequence || entry.author !== record.author
    })
    for (const batch of batches(differing.filter(r => !isOlder(r, theirs.get(`${r.kind}\n${r.key}`))))) this.#send(peer, batch)
    let wanted = entries.filter(entry => this.#store.isNews(entry, this.#now()))
    while (wanted.length > 0) {
      const reply = await control.request(peer, WANTED_PROTOCOL, Wanted.encode({ entries: wanted }), ask)
      this.#receive(peer, RecordsMessage.decode(reply))
      const rest = wanted.filter(entry => this.#store.isNews(entry, this.#now()))
      // Stop if the peer returns none of the records that it listed.
      if (rest.length === wanted.length) return
      wanted = rest
    }
  }

  stop(): void {
    this.#stopped = true
    this.#cancelTimer()
    for (const cleanup of this.#cleanups) cleanup()
  }

  #delete(whose: string, isGone: (record: SignedRecord) => boolean): void {
    const gone = this.#store.removeWhere(isGone)
    try {
      this.#init.kv?.write(gone.map(({ kind, key }) => [`${kind}\n${key}`, undefined]))
    } catch (error) {
      this.#log.error(`the records of ${whose} cannot be deleted from the state folder: ${(error as Error).message}`)
    }
  }

  #now(): number {
    return (this.#init.wallClock ?? Date.now)()
  }

  #schedule(): void {
    const delay = COMPARE_INTERVAL_MS * (0.75 + 0.5 * this.#init.random.float())
    this.#cancelTimer = this.#init.clock.setTimer(delay, () => {
      if (this.#stopped) return
      const retention = this.#init.allMembersUp?.() ? SHORT_EXPIRED_RETENTION_MS : undefined
      for (const { kind, key } of this.#store.forget(this.#now(), retention)) this.#persist(`${kind}\n${key}`, undefined)
      const peers = this.#init.peers()
      const peer = peers[peers.length > 0 ? this.#init.random.int(peers.length) : 0]
      if (peer !== undefined) {
        this.compare(peer).catch(error => {
          if (!(error instanceof AbortedError) && !this.#stopped) this.#log.debug(`cannot compare records with ${peer}: ${error.message}`)
        })
      }
      this.#schedule()
    })
  }

  #receive(from: string, message: RecordsMessage): void {
    const news: SignedRecord[] = []
    for (const wire of message.records) {
      const record = this.#accept(from, wire)
      if (record !== undefined) news.push(record)
    }
    // In a small mesh the author has pushed to every member itself, and anti-entropy covers any losses.
    if (news.length > 0 && this.#init.peers().length >= SMALL_MESH) this.#push(news, from)
    for (const record of news) this.#emit(record)
  }

  #accept(from: string, wire: Wire): SignedRecord | undefined {
    const now = this.#now()
    try {
      if (wire.expiry <= now || !this.#store.isNews(wire, now)) return undefined
      const record = verifyRecord(wire, this.#init.authority, now, this.#certificates)
      if (!this.#store.accept(record, now)) return undefined
      if (this.#store.rule(record.kind).kept) this.#save(record)
      return record
    } catch (error) {
      const news = mayBecomeReadable(wire, now) && !this.#warned.has(from)
      if (news) this.#warned.add(from)
      this.#log[news ? 'warn' : 'debug'](`a record from ${from} was refused: ${(error as Error).message}`)
      return undefined
    }
  }

  #emit(record: SignedRecord): void {
    for (const callback of this.#callbacks.get(record.kind) ?? []) {
      try {
        callback(record)
      } catch (error) {
        this.#log.error(`a listener of ${record.kind} failed: ${(error as Error).message}`)
      }
    }
  }

  #push(records: SignedRecord[], except: string | undefined): void {
    const peers = this.#init.peers().filter(peer => peer !== except)
    const chosen = peers.length < SMALL_MESH ? peers : shuffle(peers, this.#init.random).slice(0, FANOUT)
    for (const batch of batches(records)) for (const peer of chosen) this.#send(peer, batch)
  }

  #send(peer: string, records: SignedRecord[]): void {
    this.#init.control.notify(peer, PUSH_PROTOCOL, RecordsMessage.encode({ records: records.map(toWire) }))
  }

  #answerDigest(digest: Digest): Uint8Array {
    const now = this.#now()
    if (digest.buckets.length !== BUCKETS) throw new MalformedError(`a digest has ${BUCKETS} buckets, not ${digest.buckets.length}`)
    const buckets = this.#store.digest(now).flatMap((hash, i) => (hash === digest.buckets[i] ? [] : [i]))
    const entries = this.#store.inBuckets(new Set(buckets), now).map(({ kind, key, author, sequence }) => ({ kind, key, author, sequence }))
    return Difference.encode({ buckets, entries })
  }

  #answerWanted(wanted: Wanted): Uint8Array {
    const now = this.#now()
    const found = wanted.entries.map(entry => this.#store.get(entry.kind, entry.key, now)).filter(record => record !== undefined)
    return RecordsMessage.encode({ records: (batches(found).next().value ?? []).map(toWire) })
  }

  #save(record: SignedRecord): void {
    const { kind, key } = record
    const { deferFlush } = this.#init
    const write = () => this.#persist(`${kind}\n${key}`, Wire.encode(toWire(record)))
    if (deferFlush === undefined || !this.#store.rule(kind).defersFlush) write()
    else deferFlush(write).catch(error => this.#log.error(`record ${kind}/${key} cannot be flushed to the state folder: ${error.message}`))
  }

  /** Persists or deletes a record. If the disk is full, the node keeps working from memory and gets the record again after a restart. */
  #persist(id: string, value: Uint8Array | undefined): void {
    const { kv } = this.#init
    try {
      if (value === undefined) kv?.delete(id)
      else kv?.put(id, value)
    } catch (error) {
      this.#log.error(`record ${id.replace('\n', '/')} cannot be written to the state folder: ${(error as Error).message}`)
    }
  }

  #restore(): void {
    const now = this.#now()
    const skipped: string[] = []
    for (const [id, bytes] of this.#init.kv?.entries() ?? []) {
      let wire: Wire | undefined
      try {
        wire = Wire.decode(bytes)
        const record = verifyRecord(wire, this.#init.authority, now, this.#certificates)
        // No kinds are defined yet, so their limits are unknown. The record was within its limit when it was stored.
        if (this.#store.accept(record, now, Number.POSITIVE_INFINITY)) continue
      } catch (error) {
        if (wire !== undefined && mayBecomeReadable(wire, now)) {
          skipped.push((error as Error).message)
          continue
        }
        this.#log.warn(`a saved record was dropped: ${(error as Error).message}`)
      }
      this.#persist(id, undefined)
    }
    if (skipped.length > 0)
      this.#log.warn(
        `${skipped.length} of the saved records cannot be used and are left in the state folder for the next start: ${skipped[0]}`
      )
  }
}

/** Whether a record that was refused could be read after an upgrade, or after a clock has been corrected. */
function mayBecomeReadable(wire: Wire, now: number): boolean {
  return (wire.format ?? 1) > RECORD_FORMAT || wire.sequence > now + CLOCK_TOLERANCE_MS
}

function isOlder(record: SignedRecord, entry: Entry | undefined): boolean {
  return entry !== undefined && entry.author === record.author && entry.sequence > record.sequence
}

/** Splits `records` into messages of bounded size. */
function* batches(records: SignedRecord[]): Generator<SignedRecord[]> {
  let batch: SignedRecord[] = []
  let bytes = 0
  for (const record of records) {
    const size = sizeOf(record)
    if (batch.length >= MAX_BATCH || (batch.length > 0 && bytes + size > MAX_BATCH_BYTES)) {
      yield batch
      batch = []
      bytes = 0
    }
    batch.push(record)
    bytes += size
  }
  if (batch.length > 0) yield batch
}
