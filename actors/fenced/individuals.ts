import pLimit from 'p-limit'
import { FencedError, NoQuorumError } from '../../common/index.ts'
import type { Durable, Kind } from '../activation/index.ts'
import { Moved } from '../calls/index.ts'
import { decodeValue } from '../values.ts'
import { type Epochs, Partitioned } from './epochs.ts'
import { Owner } from './owner.ts'
import { type Ownership, type OwnershipContext, REPLICAS, type StateChange } from './ownership.ts'
import { MIGRATED } from './partitions/markers.ts'
import { actorOf, isPartition, partitionOf } from './partitions/partition-core.ts'
import type { Policy } from './partitions/policy.ts'
import type { EpochRecord, Position, ReplicaReply, ReplicaRequest, Snapshot } from './replica-core.ts'
import type { Replicas } from './replicas.ts'
import type { ReplicationMessage } from './snapshot-transfer.ts'
import { describeVoter } from './storage-faults.ts'

const REPLICA_PROTOCOL = '/gradmesh/actor-replica/1.0.0'
/** A replica is deleted if its actor has no ownership record at two consecutive sweeps. */
const SWEEP_INTERVAL_MS = 3_600_000
/** A dead voter is replaced after this many ticks. */
const REPLACE_VOTER_TICKS = 20
/** The voters of an actor try to wake it one after another at this interval, so that usually only one of them has to. */
const WAKE_STAGGER_MS = 1500
/** A leaving node asks this many actors at a time to replace it as a voter. */
const WAKE_BATCH_SIZE = 64
/** Further claims wait, because a node can run only a limited number of proposals, and jobs and partitions need some of them. */
const CONCURRENT_CLAIMS = 64

/** Manages the fenced actors that have their own ownership records: those that this node owns, and those that it stores as a voter. */
export class Individuals implements Ownership {
  readonly #context: OwnershipContext
  readonly #epochs: Epochs
  readonly #replicas: Replicas
  readonly #policy: Policy
  readonly #owners = new Map<string, Owner>()
  /** The last replication round of each owned actor whose activation ended cleanly. Its next activation may continue in the same epoch. */
  readonly #resting = new Map<string, number>()
  readonly #claims = pLimit(CONCURRENT_CLAIMS)
  readonly #off: () => void
  /** For how many ticks each actor has needed other voters. */
  readonly #repairTicks = new Map<string, number>()
  /** When this node last woke each actor, and which live node owned it then. */
  readonly #woken = new Map<string, { at: number; owner: string }>()
  /** The configured number of replicas, by actor name. */
  readonly #replicasOf = new Map<string, number>()
  /** When this node last woke each actor in order to be replaced as its voter. */
  readonly #wokenToRelease = new Map<string, number>()
  /** Actors whose last activation here ended with an error. */
  readonly #failed = new Set<string>()
  #swept: number
  /** Actors that had a replica or register here but no ownership record at the last sweep. */
  #orphans = new Set<string>()

  /** @param policy - tells which actors must move into a partition */
  constructor(context: OwnershipContext, replicas: Replicas, policy: Policy) {
    this.#context = context
    this.#epochs = context.epochs
    this.#replicas = replicas
    this.#policy = policy
    this.#swept = context.clock.now()
    this.#off = context.mesh.onNotify(REPLICA_PROTOCOL, (from, bytes) =>
      context.receive(from, decodeValue(bytes, 'replication message'), bytes.byteLength)
    )
  }

  termOf(name: string, epoch: number): { record: string; epoch: number } {
    return { record: name, epoch }
  }

  fenceOf(record: EpochRecord): number {
    return record.epoch
  }

  isStale(name: string, epoch: number): boolean {
    return (this.#epochs.get(name)?.epoch ?? 0) > epoch
  }

  ownerOf(name: string): Owner | undefined {
    return this.#owners.get(name)
  }

  blocks(name: string): Snapshot {
    return [...this.#replicas.base(name), ...(this.#owners.get(name)?.base ?? [])]
  }

  durable(name: string, kind: Kind): Durable {
    const replicas = kind.definition.replicas ?? REPLICAS
    this.#replicasOf.set(actorOf(name), replicas)
    return this.#own(name, replicas, kind.traits.runs)
  }

  /** Maintains an actor whose code no node has: moves its state off departing voters, so that a later deployment can resume it. */
  async carry(name: string): Promise<void> {
    const record = this.#epochs.get(name)
    const replicas = Math.max(REPLICAS, record?.voters.length ?? 0)
    if (record === undefined || record.erased || this.#owners.has(name) || this.#policy.hasBegun(name)) return
    if (!this.#hasWantedVoters(name, record, replicas, false)) {
      const owner = this.#own(name, replicas, record.runs)
      try {
        await owner.open()
      } finally {
        owner.close(false)
      }
    } else if (!record.runs) return
    // This node cannot run the actor. Without an owner, its run loop is woken as soon as some node has the code again.
    this.#epochs.giveUp(name)
  }

  async edit(name: string, kind: Kind | undefined, erase: boolean, change: StateChange): Promise<void> {
    const before = this.#epochs.get(name)
    const replicas = kind === undefined ? Math.max(REPLICAS, before?.voters.length ?? 0) : (kind.definition.replicas ?? REPLICAS)
    // A loop that ended by itself stays passivated, and any other loop is woken afterwards.
    const passivated = this.#resting.has(name) && !this.#failed.has(name)
    const owner = this.#own(name, replicas, kind?.traits.runs ?? before?.runs ?? false)
    let erased = false
    try {
      const patch = change(await owner.open())
      await owner.commit(patch)
      // Reading an actor that does not exist must not create it.
      const absent = (before === undefined || before.erased === true) && owner.epoch === (before?.epoch ?? 0) + 1
      erased = erase || (absent && patch === undefined)
    } finally {
      owner.close(erased, !passivated)
    }
    if (kind === undefined) this.#epochs.giveUp(name)
  }

  ownForMigration(name: string): Owner {
    this.#owners.get(name)?.lose(new FencedError(`${name} is moving into its partition`))
    return this.#own(name, this.#context.replicas(name), this.#epochs.get(name)?.runs ?? false, true)
  }

  promise(name: string, epoch: number): Promise<Position> {
    return this.#replicas.promise(name, epoch)
  }

  learned(name: string, record: EpochRecord): void {
    if (record.owner !== this.#context.mesh.peer || record.bootId !== this.#context.bootId) {
      this.#resting.delete(name)
      this.#failed.delete(name)
    }
    this.#repairTicks.delete(name)
    this.#woken.delete(name)
    const owner = this.#owners.get(name)
    if (owner !== undefined && owner.epoch > 0 && owner.epoch < record.epoch) owner.lose(new FencedError(`${name} has a newer owner`))
  }

  transmit(to: string, message: ReplicationMessage): void {
    this.#context.mesh.notify(to, REPLICA_PROTOCOL, this.#context.pack(message))
  }

  request(from: string, request: ReplicaRequest): void {
    this.#replicas.request(from, request)
  }

  reply(from: string, reply: ReplicaReply): void {
    this.#owners.get(reply.name)?.reply(from, reply)
  }

  /** Wakes actors for their timers and run loops, replaces lost voters, and cleans up. */
  tick(alive: Set<string>): void {
    const { mesh, clock } = this.#context
    const mayForget = !mesh.catchUp.isPreserving()
    for (const name of this.#epochs.forget()) this.#replicas.drop(name)
    for (const [name, record] of this.#epochs.entries()) {
      if (isPartition(name)) continue
      if (record.erased === true) {
        this.#replicas.fold(name)
        continue
      }
      this.#checkOwner(name, record, alive)
      const place = record.voters.filter(v => alive.has(v)).indexOf(mesh.peer)
      if (place >= 0 || record.owner === mesh.peer) this.#wakeIfDue(name, record, alive, Math.max(place, 0))
      this.#repair(name, record, alive, place)
      // The next owner reads only from this epoch's voters or sources, so no other node needs its replica.
      if (mayForget && !record.voters.includes(mesh.peer) && !record.sources.includes(mesh.peer)) this.#replicas.forget(name, record.epoch)
    }
    if (clock.now() - this.#swept > SWEEP_INTERVAL_MS) this.#sweep()
  }

  async drain(signal: AbortSignal | undefined): Promise<void> {
    for (const [name, record] of this.#epochs.entries()) {
      if (signal?.aborted || isPartition(name) || record.owner !== this.#context.mesh.peer) continue
      await this.#context.passivate(name)
      this.#epochs.giveUp(name)
    }
  }

  /** When an actor wakes, its owner notices that it needs other voters. */
  release(records: [string, EpochRecord][]): number {
    const now = this.#context.clock.now()
    const due = records.filter(([name]) => now - (this.#wokenToRelease.get(name) ?? Number.NEGATIVE_INFINITY) > WAKE_STAGGER_MS)
    for (const [name] of due.slice(0, WAKE_BATCH_SIZE)) {
      this.#wokenToRelease.set(name, now)
      this.#context.wake(name)
    }
    return records.length
  }

  close(): void {
    this.#off()
    this.#replicas.close()
  }

  /** @param migrating - the owner serves to move the actor into its partition */
  #own(name: string, replicas: number, runs: boolean, migrating = false): Owner {
    const owner = new Owner({
      name,
      clock: this.#context.clock,
      hostName: peer => describeVoter(this.#context.mesh, peer),
      claim: () => this.#claim(name, replicas, runs, migrating),
      check: state => {
        if (migrating || state?.fields.has(MIGRATED) !== true) return
        this.#policy.begin(partitionOf(name))
        throw new Partitioned()
      },
      recovered: () => this.#epochs.settle(name),
      send: (to, request) => this.#context.send(to, { request }),
      closed: (round, erased, failed) => {
        if (this.#owners.get(name) === owner) this.#owners.delete(name)
        if (erased) this.#epochs.erase(name, migrating)
        else if (round !== undefined) this.#resting.set(name, round)
        if (failed) this.#failed.add(name)
      }
    })
    this.#owners.set(name, owner)
    return owner
  }

  async #claim(name: string, replicas: number, runs: boolean, migrating: boolean): Promise<{ record: EpochRecord; round?: number }> {
    const { mesh, bootId } = this.#context
    const record = this.#epochs.get(name)
    const round = this.#resting.get(name)
    this.#resting.delete(name)
    this.#failed.delete(name)
    if (
      round !== undefined &&
      record?.owner === mesh.peer &&
      record.bootId === bootId &&
      this.#hasWantedVoters(name, record, replicas, true)
    ) {
      return { record: { ...record, sources: record.voters }, round }
    }
    const claim = async () => {
      if (!migrating && this.#policy.partitionOf(name) !== undefined) throw new Moved()
      return await this.#epochs.claim(name, replicas, runs, { migrating })
    }
    try {
      return { record: await this.#claims(claim) }
    } catch (error) {
      if (error instanceof Partitioned) this.#policy.begin(partitionOf(name))
      throw error
    }
  }

  /** Whether the actor's voters can stay as they are. @param strict - also reject a dead voter that no other node can replace */
  #hasWantedVoters(name: string, record: EpochRecord, replicas: number, strict: boolean): boolean {
    const wanted = this.#epochs.voters(name, record.voters, replicas)
    if (wanted.join() === [...record.voters].sort().join()) return true
    const alive = this.#context.mesh.alive()
    const leaving = record.voters.some(v => alive.includes(v) && !wanted.includes(v))
    return !strict && !leaving && record.voters.length >= wanted.length && wanted.every(v => record.voters.includes(v))
  }

  /** Deletes the replicas of actors that have had no record for a long time. They were erased while this node was down. */
  #sweep(): void {
    this.#swept = this.#context.clock.now()
    const unknown = new Set([...this.#replicas.names(), ...this.#epochs.registers()].filter(name => this.#epochs.get(name) === undefined))
    for (const name of this.#orphans) {
      if (!unknown.delete(name)) continue
      this.#replicas.drop(name)
      this.#epochs.forgetRegisters(name)
    }
    this.#orphans = unknown
  }

  /** Stops an owner that cannot see a majority of its voters. */
  #checkOwner(name: string, record: EpochRecord, alive: Set<string>): void {
    const owner = this.#owners.get(name)
    if (owner === undefined || owner.epoch !== record.epoch) return
    const missing = record.voters.filter(v => !alive.has(v))
    owner.ticksWithoutQuorum = missing.length * 2 >= record.voters.length ? owner.ticksWithoutQuorum + 1 : 0
    if (owner.ticksWithoutQuorum < 4) return
    const hosts = missing.map(peer => this.#context.mesh.hostName(peer)).join(', ')
    owner.lose(new NoQuorumError(`${name} has stopped because ${missing.length} of its ${record.voters.length} voters are gone: ${hosts}`))
  }

  #wakeIfDue(name: string, record: EpochRecord, alive: Set<string>, place: number): void {
    if (this.#owners.has(name)) return
    const due = this.#replicas.due(name)
    const owner = alive.has(record.owner) ? record.owner : ''
    // The run loop did not end cleanly on this node: it failed, the node restarted, or the voters were unreachable.
    const broken = owner === this.#context.mesh.peer && (!this.#resting.has(name) || this.#failed.has(name))
    const orphan = record.runs && (owner === '' || broken)
    if (!orphan && (due === undefined || due + place * WAKE_STAGGER_MS > Date.now())) return
    if (!this.#context.runnable(actorOf(name))) return
    const now = this.#context.clock.now()
    const last = this.#woken.get(name)
    // Limit the rate of wake requests, unless the owner has changed: a request to a dead owner was lost with it.
    if (last?.owner === owner && now - last.at < WAKE_STAGGER_MS * (place + 2)) return
    this.#woken.set(name, { at: now, owner })
    if (last?.owner !== owner && orphan && place > 0) return
    this.#context.wake(name)
  }

  /** Starts a new epoch to replace dead or leaving voters. The owner does this, or the first live voter if there is no live owner. */
  #repair(name: string, record: EpochRecord, alive: Set<string>, place: number): void {
    const responsible = alive.has(record.owner) ? record.owner === this.#context.mesh.peer : place === 0
    const replicas = this.#replicasOf.get(actorOf(name)) ?? Math.max(REPLICAS, record.voters.length)
    if (!responsible || this.#hasWantedVoters(name, record, replicas, false)) {
      this.#repairTicks.delete(name)
      return
    }
    const ticks = (this.#repairTicks.get(name) ?? 0) + 1
    this.#repairTicks.set(name, ticks)
    const leaving = record.voters.some(v => alive.has(v) && !this.#context.staying().includes(v))
    // Fewer than three voters survive no loss, so a third one is added at once.
    const gainsSpare = record.voters.length < REPLICAS && this.#epochs.voters(name, record.voters, replicas).length >= REPLICAS
    if (ticks < (leaving || gainsSpare ? 1 : REPLACE_VOTER_TICKS)) return
    this.#repairTicks.delete(name)
    void this.#context.passivate(name).then(() => {
      this.#resting.delete(name)
      this.#context.wake(name)
    })
  }
}
