import { InvalidParametersError, MAX_RECORDS, MalformedError, NoQuorumError, NotFoundError, OverloadedError } from '../../common/index.ts'
import { Elsewhere, Moved } from '../calls/index.ts'
import { decodeRecord, decodeReport, encodeRecord, encodeReport } from './epoch-codec.ts'
import { isOwner, isSettled, newestOf, nextVoters, sourcesOf, stageOf, type VoterReport } from './epoch-core.ts'
import { Electorate, type ElectorateInit } from './epoch-electorate.ts'
import { actorOf, addressHash, isPartition, nextPartition, partitionOf, recoveredPartition } from './partitions/partition-core.ts'
import type { EpochRecord, Position } from './replica-core.ts'
import { withStorageFaults } from './storage-faults.ts'

/** The kind of the replicated ownership records of fenced actors. */
const KIND = 'actor-epoch'
const PREFIX = 'actor/'
/** A lagging voter promises at most this many epochs ahead, because a promise can never be withdrawn. */
const MAX_EPOCHS_AHEAD = 64
/**
 * A recovery without any surviving voter skips this many epochs. If the old voters return and decide a few epochs before they learn of the
 * recovery, the recovered actor still has the higher epoch and fences them.
 */
const RECOVERY_SKIP = MAX_EPOCHS_AHEAD / 2
/** The agreement group of first epochs. Proposers list different live electors, and each must be able to finish another's proposal. */
const ELECTORATE_GROUP = 'electorate'
/** The longest address that fits into the key of a register and of a record. */
const MAX_ADDRESS_BYTES = 220
const DECISION_TIMEOUT_MS = 5000
const RECORD_TTL_MS = 365 * 86_400_000
/** Records are rewritten after this long, because a record is valid only as long as its author's certificate, which may be revoked. */
const RENEW_AFTER_MS = 30 * 86_400_000
/** The lifetime of an erased actor's record. A node that was down for less than this cannot bring the actor back. */
const TOMBSTONE_TTL_MS = 7 * 86_400_000
/** The number of records that one node renews at a time. */
const RENEW_BATCH_SIZE = 64
/** The limit on fenced actors with a record of their own. The remaining replicated records are reserved for jobs, deployments and members. */
export const MAX_FENCED = 0.8 * MAX_RECORDS

export interface EpochsInit extends ElectorateInit {
  bootId: string
  /** Fences all epochs before `epoch` on this node's replica, and returns its position. */
  promise(name: string, epoch: number): Promise<Position>
  /** Returns the addresses of the actors for which `promise` has been called. */
  promised(): string[]
  /** Whether this node knows that the actor's partition has begun, or has promised its first epoch. */
  isPartitioned(name: string): boolean
  /** Called when this node learns of a newer epoch of an actor. */
  learned(name: string, record: EpochRecord, before: EpochRecord | undefined): void
}

export interface ClaimOptions {
  /** The claim serves to migrate the actor into its partition, so it is allowed although that partition has begun. */
  migrating?: boolean
  /** Whether a partition may get other voters. That copies all of its actors, so a mere change of the owner does not do it. */
  changeVoters?: boolean
}

/** The actor cannot be claimed by itself, because its partition has begun. The caller must locate it again. */
export class Partitioned extends Moved {}

/** The result of a forced recovery. */
export interface Recovery {
  /** The epoch that the recovery started. */
  epoch: number
  /** The voters that answered, and the position of each one's replica. */
  survivors: VoterReport[]
  /** The position from which the actor continues. Undefined if the survivors have no state. */
  from: Position | undefined
  /** The voters that did not answer. Changes that were acknowledged after `from` existed only on them, and are lost. */
  missing: string[]
}

export interface RecoverOptions {
  /** Recover even though changes may be lost. Without it, the call fails with an error that names the missing voters. */
  force: boolean
  /**
   * For an actor that can rebuild its own state, such as a job's actor. It restarts empty if no copy survives, and an actor that needs no
   * recovery is not an error: `missing` is then empty. @internal
   */
  rebuild?: boolean
  signal?: AbortSignal
}

/**
 * Decides and tracks which node owns each partition, and each fenced actor that has a record of its own. Each epoch is decided in its own
 * Paxos register and announced to all nodes.
 */
export class Epochs {
  readonly electorate: Electorate
  readonly #init: EpochsInit
  readonly #records = new Map<string, EpochRecord>()
  readonly #offs: (() => void)[]

  constructor(init: EpochsInit) {
    this.#init = init
    this.electorate = new Electorate(init)
    const { mesh } = init
    mesh.records.define(KIND, { owner: 'any', kept: true })
    this.#offs = [
      mesh.agreement.registerReporter(PREFIX, key => this.#report(key)),
      // The announcement may arrive late, or never if its author's clock is wrong, so also learn from the decision itself.
      mesh.agreement.onDecided((key, { value }) => key.startsWith(PREFIX) && this.#learn(nameOf(key), decodeRecord(value))),
      mesh.records.on(KIND, record => this.#onRecord(record.key, record.payload))
    ]
    for (const record of mesh.records.list(KIND)) this.#onRecord(record.key, record.payload)
  }

  get(name: string): EpochRecord | undefined {
    return this.#records.get(name)
  }

  entries(): [string, EpochRecord][] {
    return [...this.#records]
  }

  /** The number of records. */
  get size(): number {
    return this.#records.size
  }

  /** Learns the partitions' epochs on which this node has voted. Their announcements are gone if the author has been revoked. */
  restorePartitions(): void {
    const { agreement } = this.#init.mesh
    for (const key of agreement.keys()) {
      const value = key.startsWith(PREFIX) && isPartition(nameOf(key)) ? agreement.decided(key)?.value : undefined
      if (value !== undefined) this.#onRecord(nameOf(key), value)
    }
  }

  /**
   * Proposes this node as the owner of the next epoch of an actor or a partition.
   *
   * @throws Partitioned if the actor belongs to a partition by now
   * @throws Elsewhere if another live node became the owner first
   * @throws NoQuorumError naming the voters that did not answer
   * @throws OverloadedError if the mesh has reached its limit on fenced actors
   */
  async claim(name: string, replicas: number, runs: boolean, options: ClaimOptions = {}): Promise<EpochRecord> {
    const { mesh, bootId } = this.#init
    checkName(name)
    for (let attempt = 0; ; attempt++) {
      const before = this.#records.get(name)
      // If the last epoch's record could not be stored, the next may not fit either. Find that out before deciding a new epoch.
      if (before !== undefined && before.erased !== true && mesh.records.get(KIND, name) === undefined) this.#announce(name, before)
      const byItself = !isPartition(name) && options.migrating !== true
      if (byItself && before?.migrated === true) throw new Partitioned()
      if (byItself && before === undefined) this.#checkCapacity(name)
      const epoch = (before?.epoch ?? 0) + 1
      const isNew = before === undefined || this.#isAbandoned(before)
      const deciders = isNew ? { ...this.electorate.firstVoters(name), group: ELECTORATE_GROUP } : { voters: before.voters }
      const old = before?.voters ?? []
      const decision = mesh.agreement.propose(registerKey(name, epoch), {
        ...deciders,
        learners: this.voters(name, old, replicas),
        outsider: true,
        alive: () => mesh.alive(),
        deadline: DECISION_TIMEOUT_MS,
        choose: promises => {
          const reports = promises.map(decodeReport)
          if (byItself && reports.some(report => report.partitioned)) throw new Partitioned()
          // The voters are chosen only now. A node that was cut off when it proposed would have made itself the only one.
          const answered = reports.map(report => report.peer).filter(peer => old.includes(peer))
          const voters = this.voters(name, old, replicas, answered)
          const term = { epoch, owner: mesh.peer, bootId, runs }
          if (!isPartition(name))
            return encodeRecord({ ...term, voters, sources: before?.erased === true ? [] : sourcesOf(before, reports) })
          const next = nextPartition(before, reports, before === undefined || options.changeVoters === true ? voters : old)
          return encodeRecord({ ...term, ...next, inherited: this.#unmigrated(next.inherited) })
        }
      })
      const { value } = await decision.catch(error => {
        if (!(error instanceof NoQuorumError)) throw error
        const message = withStorageFaults(mesh, error.message)
        if (isNew) throw new NoQuorumError(message)
        const detail = message.replace(`register '${registerKey(name, epoch)}': `, '')
        throw new NoQuorumError(`${name} has no quorum: ${detail}; if they are permanently lost, use mesh recover ${name}`)
      })
      const record = decodeRecord(value)
      this.#learn(name, record)
      if (isOwner(record, mesh.peer, bootId)) {
        this.#announce(name, record)
        return record
      }
      if (mesh.alive().includes(record.owner) && record.owner !== mesh.peer) throw new Elsewhere(record.owner)
      if (attempt >= 8) throw new NoQuorumError(`the owner of ${name} changes too often; try again`)
    }
  }

  /** Rewrites records that would expire or whose author is no longer a member. The first live voter of each actor does this. */
  renew(): void {
    const { mesh } = this.#init
    const alive = new Set(mesh.alive())
    let left = RENEW_BATCH_SIZE
    for (const [name, record] of this.#records) {
      if (record.erased === true || record.voters.find(v => alive.has(v)) !== mesh.peer) continue
      const known = mesh.records.get(KIND, name)
      if (known !== undefined && Date.now() - known.sequence < RENEW_AFTER_MS) continue
      this.#announce(name, record)
      if (--left === 0) return
    }
  }

  /** Announces that the voters of this node's epoch have the committed state, so the earlier sources may delete their replicas. */
  settle(name: string): void {
    const record = this.#records.get(name)
    if (record === undefined || !this.#isMine(record) || record.sources.length === 0 || isSettled(record)) return
    const { forced: _, ...settled } = { ...record, sources: record.voters }
    this.#records.set(name, settled)
    this.#announce(name, settled)
  }

  /** Lets another node become the owner while this one is still alive. */
  giveUp(name: string, last: Partial<EpochRecord> = {}): void {
    const record = this.#records.get(name)
    // A restarted node is still named as the owner of what it has not claimed again. It may give that up, but not erase it.
    if (record?.owner !== this.#init.mesh.peer || (last.erased === true && !this.#isMine(record))) return
    const released = { ...record, owner: '', ...last }
    this.#learn(name, released)
    this.#announce(name, released)
  }

  /** Replaces the record of an actor that this node owns with a tombstone. @param migrated - the actor continues in its partition */
  erase(name: string, migrated = false): void {
    this.giveUp(name, { runs: false, erased: true, ...(migrated && { migrated }) })
  }

  /** Forgets the erased actors whose tombstones have expired, and returns their addresses. */
  forget(): string[] {
    const { mesh } = this.#init
    const gone = [...this.#records].filter(([name, { erased }]) => erased === true && mesh.records.get(KIND, name) === undefined)
    for (const [name, { epoch }] of gone) {
      this.#records.delete(name)
      this.forgetRegister(name, epoch)
    }
    return gone.map(([name]) => name)
  }

  /**
   * Continues with a minority of the voters when the others are permanently lost. Changes that only they stored are lost. If one of them is
   * still running somewhere, two actors have the same address.
   *
   * @throws InvalidParametersError if recovery is not needed or not forced, NotFoundError if there is no state to continue from
   */
  async recover(name: string, replicas: number, options: RecoverOptions): Promise<Recovery> {
    const { mesh, bootId } = this.#init
    const known = this.#records.get(name)
    if (options.rebuild === true && (known === undefined || !options.force || this.lost(known).length === 0)) {
      // An actor that does not exist yet has no voters of its own, but the electorate may be unable to create it.
      const missing = known === undefined ? this.electorate.blockedBy() : this.lost(known)
      if (options.force && missing.length > 0) this.electorate.declareLost(missing)
      return { epoch: known?.epoch ?? 0, survivors: [], from: undefined, missing }
    }
    for (let epoch = 0, attempt = 0; ; attempt++) {
      const before = this.#records.get(name)
      const { survivors, missing } = this.#checkLost(name, before, options)
      const next = this.voters(name, survivors, replicas)
      const deciders = survivors.length > 0 ? { voters: before!.voters, quorum: survivors.length } : { voters: next }
      epoch = Math.max(epoch, before!.epoch + (survivors.length > 0 ? 1 : RECOVERY_SKIP))
      const behind = new Behind()
      let held: VoterReport[] = []
      let from: Position | undefined
      try {
        const { value, mine } = await mesh.agreement.propose(registerKey(name, epoch), {
          ...deciders,
          outsider: true,
          alive: () => mesh.alive(),
          deadline: DECISION_TIMEOUT_MS,
          signal: options.signal,
          choose: reports => {
            held = reports.map(decodeReport).map(({ peer, held }) => ({ peer, held }))
            if (isPartition(name))
              return encodeRecord({ epoch, owner: '', bootId, runs: false, ...recoveredPartition(before!, epoch, mesh.alive(), next) })
            const newest = newestOf(epoch, held)
            if ('behind' in newest) throw Object.assign(behind, { epoch: newest.behind })
            from = newest.from?.held
            const sources = newest.from === undefined ? [] : [newest.from.peer]
            return encodeRecord({ epoch, owner: '', bootId, voters: next, sources, runs: before!.runs })
          }
        })
        const record = decodeRecord(value)
        this.#learn(name, record)
        this.#announce(name, record)
        this.electorate.declareLost(missing)
        if (mine || (options.rebuild === true && this.lost(record).length === 0)) return { epoch, survivors: held, from, missing }
        // A node that is now gone had already proposed this epoch with the lost voters, so try the next one.
      } catch (error) {
        if (error !== behind) throw error
        epoch = behind.epoch + 1
      }
      if (attempt >= 8) throw new NoQuorumError(`${name} cannot be recovered because its owner changes too often; try again`)
    }
  }

  /** Returns the unreachable nodes of the actor's voters or sources if those have no majority, and an empty list otherwise. */
  lost({ voters, sources, forced }: EpochRecord): string[] {
    const alive = this.#init.mesh.alive()
    // Voters that have not received the state yet are no help when the sources that had it are gone.
    for (const keepers of [voters, sources]) {
      const missing = keepers.filter(peer => !alive.includes(peer))
      if (missing.length > 0 && missing.length * 2 >= keepers.length) return missing
    }
    return forced === true ? sources.filter(peer => !alive.includes(peer)) : []
  }

  /** @throws InvalidParametersError, NotFoundError if a forced recovery is unnecessary, impossible or not requested */
  #checkLost(name: string, record: EpochRecord | undefined, options: RecoverOptions): { survivors: string[]; missing: string[] } {
    if (record === undefined) throw new NotFoundError(`${name} was never active as a fenced actor, so there is nothing to recover`)
    const { mesh } = this.#init
    const survivors = record.voters.filter(v => mesh.alive().includes(v))
    const missing = this.lost(record)
    if (missing.length === 0) {
      throw new InvalidParametersError(
        `${survivors.length} of the ${record.voters.length} voters of ${name} are alive: it needs no recovery`
      )
    }
    const hosts = missing.map(peer => mesh.hostName(peer)).join(', ')
    // A partition may restart empty, because none of its addresses could ever be used again otherwise.
    if (survivors.length === 0 && options.rebuild !== true && !isPartition(name))
      throw new NotFoundError(`no voter of ${name} is alive (${hosts}), so no live node has its state`)
    if (options.force) return { survivors, missing }
    throw new InvalidParametersError(
      `${name} lacks ${missing.length} of the ${record.voters.length} nodes that keep its state (${hosts}); ` +
        'bring them back, or force the recovery and lose the changes that only they stored' +
        (isPartition(name) ? `, in all partitions of ${actorOf(name)} that lack these nodes` : '')
    )
  }

  /**
   * Returns the voters of the next epoch, given this node's view of the mesh.
   *
   * @param answered - nodes that have just voted, and so are alive even if the membership protocol has not noticed that yet
   */
  voters(name: string, old: readonly string[], replicas: number, answered: readonly string[] = []): string[] {
    const { mesh, staying } = this.#init
    const alive = mesh.alive()
    const known = mesh.members().flatMap(m => (m.state === 'left' ? [] : [m.peer]))
    const returned = answered.filter(peer => !alive.includes(peer) && !mesh.members().some(m => m.peer === peer && m.state === 'left'))
    return nextVoters(name, old, replicas, { staying: [...staying(), ...returned], alive, known })
  }

  /** Returns the addresses of the actors on whose epochs this node has voted. */
  registers(): string[] {
    const keys = this.#init.mesh.agreement.keys().filter(key => key.startsWith(PREFIX))
    return keys.map(nameOf)
  }

  forgetRegisters(name: string): void {
    const { agreement } = this.#init.mesh
    for (const key of agreement.keys()) if (key.startsWith(PREFIX) && nameOf(key) === name) agreement.forget(key)
  }

  forgetRegister(name: string, epoch: number): void {
    this.#init.mesh.agreement.forget(registerKey(name, epoch))
  }

  close(): void {
    for (const off of this.#offs) off()
  }

  /** An erased actor has no state to hand over. If too many of its voters have departed, it is created again like a new one. */
  #isAbandoned({ erased, voters }: EpochRecord): boolean {
    if (erased !== true) return false
    const electors = this.electorate.peers()
    return voters.filter(v => electors.includes(v)).length * 2 <= voters.length
  }

  #checkCapacity(name: string): void {
    if (this.#records.size < MAX_FENCED) return
    throw new OverloadedError(
      `${name} cannot be created because this mesh has reached its limit of ${this.#records.size} fenced actors outside of partitions; ` +
        'erased and migrated ones count for a week; an actor is partitioned if it has no run loop, ' +
        'placement near another actor, or need for devices or memory',
      { retryable: false }
    )
  }

  /** Returns the hashes without those of the actors that are known to have been migrated. */
  #unmigrated(hashes: number[]): number[] {
    if (hashes.length === 0) return hashes
    const migrated = new Set([...this.#records].flatMap(([name, record]) => (record.migrated === true ? [addressHash(name)] : [])))
    return hashes.filter(hash => !migrated.has(hash))
  }

  /** Fences the older epochs on this node's replica, and returns the position that it reports as a voter. */
  async #report(key: string): Promise<Uint8Array> {
    const name = nameOf(key)
    const epoch = Number(key.slice(key.lastIndexOf('/') + 1))
    const known = this.#records.get(name)
    if (!Number.isSafeInteger(epoch) || epoch < 1 || epoch <= (known?.epoch ?? 0)) {
      // The proposer is behind, so announce the record that it lacks again.
      if (known !== undefined) this.#announce(name, known)
      throw new MalformedError(`${name} is already past epoch ${epoch}`)
    }
    if (epoch > (known?.epoch ?? 0) + MAX_EPOCHS_AHEAD)
      throw new MalformedError(`epoch ${epoch} of ${name} is too far ahead of this node's record`)
    // This throws unless the voter sees a quorum too: the proposer's view may be incomplete.
    if (known === undefined) this.electorate.firstVoters(name)
    // The promise comes first. Of an actor and its partition that begin at the same time, at least one then learns of the other.
    const held = await this.#init.promise(name, epoch)
    if (!isPartition(name)) return encodeReport(held, this.#init.isPartitioned(name) ? 'partitioned' : undefined)
    const record = this.#records.get(name)
    if (record !== undefined) return encodeReport({ epoch: isSettled(record) ? record.epoch : 0, seq: 0 })
    const names = new Set([...this.#records.keys(), ...this.#init.promised()])
    return encodeReport(held, [...names].filter(other => !isPartition(other) && partitionOf(other) === name).map(addressHash))
  }

  #announce(name: string, record: EpochRecord): void {
    this.#init.mesh.records.put(KIND, name, encodeRecord(record), { ttl: record.erased === true ? TOMBSTONE_TTL_MS : RECORD_TTL_MS })
  }

  #onRecord(name: string, payload: Uint8Array): void {
    try {
      const record = decodeRecord(payload)
      const known = this.#records.get(name)
      if (known !== undefined && known.epoch > record.epoch) {
        // A node that was behind has overwritten the record.
        if (this.#isMine(known)) queueMicrotask(() => this.#announce(name, known))
        return
      }
      this.#learn(name, record)
    } catch (error) {
      this.#init.logger.warn(`the record of ${name} is ignored: ${(error as Error).message}`)
    }
  }

  #isMine(record: EpochRecord): boolean {
    return isOwner(record, this.#init.mesh.peer, this.#init.bootId)
  }

  #learn(name: string, record: EpochRecord): void {
    const known = this.#records.get(name)
    if (known !== undefined && (known.epoch > record.epoch || (known.epoch === record.epoch && stageOf(known) > stageOf(record)))) return
    this.#records.set(name, record)
    if (known?.epoch !== record.epoch) this.#init.learned(name, record, known)
  }
}

function registerKey(name: string, epoch: number): string {
  return `${PREFIX}${name}/${epoch}`
}

/** Returns the address of the actor that a register belongs to. */
function nameOf(key: string): string {
  return key.slice(PREFIX.length, key.lastIndexOf('/'))
}

/** @throws InvalidParametersError */
export function checkName(name: string): void {
  // Such an address would change when it is stored or sent.
  if (!name.isWellFormed()) throw new InvalidParametersError(`${JSON.stringify(name)}: the address of a fenced actor must be valid Unicode`)
  const bytes = Buffer.byteLength(name)
  if (bytes > MAX_ADDRESS_BYTES)
    throw new InvalidParametersError(
      `${name.slice(0, 60)}…: the address of a fenced actor may have at most ${MAX_ADDRESS_BYTES} bytes, not ${bytes}`
    )
}

/** Aborts a recovery proposal because a survivor's replica is in an epoch that this node did not know of. */
class Behind extends Error {
  epoch = 0
}
