import { FencedError } from '../../common/index.ts'
import type { KeyValue } from '../../mesh/index.ts'
import type { Durable, Kind } from '../activation/index.ts'
import { type Address, formatAddress } from '../address.ts'
import { ReplicaCatchUp } from './catch-up/catch-up.ts'
import { checkMessage } from './checks.ts'
import type { DeferredFlushInit } from './deferred-flush.ts'
import { EarlyMessages } from './early-messages.ts'
import { Epochs, type RecoverOptions, type Recovery } from './epochs.ts'
import { Individuals } from './individuals.ts'
import { type FencedHost, type Ownership, type OwnershipContext, REPLICAS, type StateChange } from './ownership.ts'
import { actorOf, isPartition, partitionEpochOf, partitionOf } from './partitions/partition-core.ts'
import { Partitions } from './partitions/partitions.ts'
import type { EpochRecord, ReplicaRequest } from './replica-core.ts'
import { Replicas } from './replicas.ts'
import { bodyOf, type ReplicationMessage, SnapshotTransfer } from './snapshot-transfer.ts'
import { StoredActors } from './stored-actors.ts'

/** How often the node checks for due timers and for dead owners and voters. */
const TICK_INTERVAL_MS = 500
/** How often it checks for ownership records that need renewing. */
const RENEW_INTERVAL_MS = 60_000
/** A leaving node gives up if no actor or partition has replaced it as a voter for this long. */
const RELEASE_TIMEOUT_MS = 10_000

export interface FencedInit extends FencedHost {
  store: KeyValue
  deferredFlush?: DeferredFlushInit | undefined
}

/**
 * Manages the fenced actors of one node: those that it owns, and the replicas that it stores as a voter.
 *
 * Ownership is divided into numbered terms called epochs. An epoch has one owner, which writes the state, and a set of voters, which store
 * the state and decide the next epoch. This class does what all actors have in common, and leaves the rest to an `Ownership`.
 */
export class Fenced {
  readonly stored: StoredActors
  readonly #init: FencedInit
  readonly #epochs: Epochs
  readonly #individuals: Individuals
  readonly #partitions: Partitions
  readonly #ownerships: Ownership[]
  readonly #snapshots: SnapshotTransfer
  readonly #early: EarlyMessages
  readonly #catchUp: ReplicaCatchUp
  /** Caches `runnable()` for the current tick. */
  readonly #runnable = new Map<string, boolean>()
  #cancel: (() => void) | undefined
  #renewed: number
  #closed = false

  constructor(init: FencedInit) {
    this.#init = init
    const { mesh, store, deferredFlush, logger } = init
    const replicas = new Replicas({ store, deferredFlush, logger, reply: (to, reply) => this.#send(to, { reply }) })
    this.#epochs = new Epochs({
      ...init,
      promise: async (name, epoch) => this.#forRecord(name).promise(name, epoch),
      promised: () => replicas.names(),
      isPartitioned: name => this.#partitions.policy.hasBegun(name),
      learned: (name, record, before) => this.#learned(name, record, before)
    })
    const context: OwnershipContext = {
      ...init,
      epochs: this.#epochs,
      send: (to, message) => this.#send(to, message),
      pack: message => this.#snapshots.pack(message),
      receive: (from, message, bytes) => this.#receive(from, message, bytes),
      runnable: actor => this.#canRun(actor),
      replicas: name => this.#replicaCount(name)
    }
    const ownForMigration = (name: string) => this.#individuals.ownForMigration(name)
    const passivateUnmigrated = async (name: string) => (this.#individuals.ownerOf(name) ? await init.passivate(name) : undefined)
    this.#partitions = new Partitions({ ...context, ownForMigration, passivateUnmigrated }, store)
    this.#individuals = new Individuals(context, replicas, this.#partitions.policy)
    this.stored = new StoredActors(mesh, this.#epochs, this.#partitions)
    this.#ownerships = [this.#individuals, this.#partitions]
    this.#epochs.restorePartitions()
    this.#snapshots = new SnapshotTransfer({
      mesh,
      logger,
      known: name => this.#ownerships.flatMap(ownership => ownership.blocks(name)),
      deliver: (from, message) => this.#dispatch(from, message),
      onProgress: (from, message) => this.#extendTimeout(from, message)
    })
    this.#early = new EarlyMessages({
      compare: peer => mesh.records.compare(peer),
      deliver: (from, message) => this.#accept(from, message)
    })
    this.#catchUp = new ReplicaCatchUp({ mesh, epochs: this.#epochs, replicas, partitions: this.#partitions })
    this.#renewed = init.clock.now()
    // The first tick is delayed because it may wake actors, and the runtime is still being constructed.
    this.#cancel = init.clock.setTimer(TICK_INTERVAL_MS, () => this.#tick())
  }

  /** Returns the actor's owner if that node is alive. */
  ownerOf(name: string): string | undefined {
    const owner = this.#epochs.get(this.partitionOf(name) ?? name)?.owner
    return owner !== undefined && owner !== '' && this.#init.mesh.alive().includes(owner) ? owner : undefined
  }

  /** Returns the partition that an actor belongs to, or undefined if the actor is owned and placed by itself. */
  partitionOf(name: string): string | undefined {
    return this.#partitions.policy.partitionOf(name)
  }

  /** Returns the record of the actor's partition if there is one, and otherwise its own. */
  record(name: string): EpochRecord | undefined {
    return this.#epochs.get(this.partitionOf(name) ?? name) ?? this.#epochs.get(name)
  }

  /** Returns the error for a caller whose epoch has been superseded. Returns undefined for the current epoch and for soft actors. */
  stale(name: string, epoch: number): FencedError | undefined {
    if (epoch === 0 || !this.#forEpoch(epoch).isStale(name, epoch)) return undefined
    return new FencedError(`epoch ${epoch} of ${name} has been superseded by a newer one`)
  }

  durable(target: Address, kind: Kind): Durable {
    const name = formatAddress(target)
    return this.#forActor(name).durable(name, kind)
  }

  /** Maintains an actor whose code no node has. A partition needs no code for that. */
  carry(name: string): Promise<void> {
    return this.#individuals.carry(name)
  }

  /**
   * Reads or changes the stored state of an actor that has no activation, without running its code.
   *
   * @param kind - undefined if this node does not have the actor's code
   * @param erase - whether the actor's record is retired too
   * @throws NoQuorumError, FencedError, Elsewhere
   */
  async edit(name: string, kind: Kind | undefined, erase: boolean, change: StateChange): Promise<void> {
    await this.#forActor(name).edit(name, kind, erase, change)
  }

  async recover(target: Address, replicas: number, options: RecoverOptions): Promise<Recovery> {
    const name = formatAddress(target)
    const [own, shared] = [this.#epochs.get(name), this.#epochs.get(partitionOf(name))]
    if (shared === undefined) return await this.#epochs.recover(name, replicas, options)
    if (own === undefined || own.erased === true || this.#epochs.lost(own).length === 0)
      return await this.#partitions.recover(name, options)
    // The actor has not been migrated yet, and needs the voters of both records for that.
    if (options.force && this.#epochs.lost(shared).length > 0) await this.#partitions.recover(name, options)
    return await this.#epochs.recover(name, replicas, options)
  }

  /** Gives up ownership of all actors, so that the next call to each finds another owner. */
  async drain(options: { signal?: AbortSignal }): Promise<void> {
    this.#epochs.electorate.retire()
    await this.#partitions.drain(options.signal)
    await this.#individuals.drain(options.signal)
  }

  /** Waits until other voters have taken over this node's replicas, for as long as that makes progress. */
  async release(options: { signal?: AbortSignal }): Promise<void> {
    const { mesh, clock } = this.#init
    let left = Number.POSITIVE_INFINITY
    let progress = this.#partitions.progress
    let end = 0
    while (mesh.alive().length > 1 && !options.signal?.aborted) {
      const mine = this.#epochs.entries().filter(([, r]) => !r.erased && (r.voters.includes(mesh.peer) || r.sources.includes(mesh.peer)))
      let pending = 0
      for (const ownership of this.#ownerships) pending += ownership.release(mine.filter(([name]) => this.#forRecord(name) === ownership))
      const now = clock.now()
      if (pending === 0) return
      if (pending < left || this.#partitions.progress > progress) end = now + RELEASE_TIMEOUT_MS
      else if (now > end)
        return this.#init.logger.warn(
          `actors or partitions (${left}) still have a voter on this node; they may have no quorum until it is started again or you run mesh recover`
        )
      left = pending
      progress = this.#partitions.progress
      await new Promise<void>(resolve => clock.setTimer(50, resolve))
    }
  }

  close(): void {
    this.#closed = true
    this.#cancel?.()
    for (const ownership of this.#ownerships) ownership.close()
    this.#snapshots.close()
    this.#catchUp.close()
    this.#epochs.close()
  }

  /** Returns the ownership under which an actor starts. */
  #forActor(name: string): Ownership {
    return this.partitionOf(name) === undefined ? this.#individuals : this.#partitions
  }

  /** Returns the ownership of an activation or a message. While an actor migrates, it has epochs of both kinds. */
  #forEpoch(epoch: number): Ownership {
    return partitionEpochOf(epoch) > 0 ? this.#partitions : this.#individuals
  }

  #forRecord(name: string): Ownership {
    return isPartition(name) ? this.#partitions : this.#individuals
  }

  #replicaCount(name: string): number {
    const kind = this.#init.kind(actorOf(name))
    return kind === undefined ? Math.max(REPLICAS, this.#epochs.get(name)?.voters.length ?? 0) : (kind.definition.replicas ?? REPLICAS)
  }

  #canRun(actor: string): boolean {
    const known = this.#runnable.get(actor) ?? this.#init.runnable(actor)
    this.#runnable.set(actor, known)
    return known
  }

  #learned(name: string, record: EpochRecord, before: EpochRecord | undefined): void {
    if (before?.owner === this.#init.mesh.peer && !['', before.owner].includes(record.owner)) this.#init.moved(name)
    if (before !== undefined) this.#epochs.forgetRegister(name, before.epoch)
    // The stored records are learned before the ownerships exist, which read them when they need them.
    this.#forRecord(name)?.learned(name, record)
  }

  #send(to: string, message: ReplicationMessage): void {
    if (to === this.#init.mesh.peer) queueMicrotask(() => this.#dispatch(to, message))
    else this.#forEpoch(bodyOf(message).epoch).transmit(to, message)
  }

  #receive(from: string, message: unknown, bytes: number): void {
    if (this.#closed) return
    checkMessage(from, message)
    const { record, epoch } = this.#termOf(bodyOf(message))
    if ('request' in message && epoch > (record?.epoch ?? 0)) this.#early.hold(from, message, bytes)
    else this.#accept(from, message)
  }

  #accept(from: string, message: ReplicationMessage): void {
    if (!this.#closed && this.#checkSender(from, message)) this.#snapshots.receive(from, message)
  }

  #dispatch(from: string, message: ReplicationMessage): void {
    if (this.#closed || !this.#checkSender(from, message)) return
    const ownership = this.#forEpoch(bodyOf(message).epoch)
    if ('reply' in message) ownership.reply(from, message.reply)
    else if (this.#mayAnswer(message.request)) ownership.request(from, message.request)
  }

  /** A request that is not answered is retransmitted by its owner, or succeeds with the other voters. */
  #mayAnswer({ kind }: ReplicaRequest): boolean {
    const { catchUp } = this.#init.mesh
    return !catchUp.isBehind() && (kind === 'read' || !catchUp.isPreserving())
  }

  /** Returns the record that governs a message, and the epoch of that record in which the message was sent. */
  #termOf({ name, epoch }: { name: string; epoch: number }): { record: EpochRecord | undefined; epoch: number } {
    const term = this.#forEpoch(epoch).termOf(name, epoch)
    return { record: this.#epochs.get(term.record), epoch: term.epoch }
  }

  /** Accepts a request only from the owner of the current epoch. The sender of a request from an older epoch gets a `fenced` reply. */
  #checkSender(from: string, message: ReplicationMessage): boolean {
    const { name, epoch, round } = bodyOf(message)
    const ownership = this.#forEpoch(epoch)
    if (!('request' in message)) return ownership.ownerOf(name) !== undefined
    const { record, epoch: term } = this.#termOf(message.request)
    if (record?.epoch === term) return record.owner === '' || record.owner === from
    if (record === undefined || record.epoch < term) return false
    this.#send(from, { reply: { kind: 'fenced', name, epoch, round, fence: ownership.fenceOf(record) } })
    return false
  }

  /** Reports progress on a large snapshot to the actor's owner, on this node or the sender, so that it does not time out. */
  #extendTimeout(from: string, message: ReplicationMessage): void {
    const { name, epoch, round } = bodyOf(message)
    const reply = { kind: 'wait', name, epoch, round } as const
    if ('request' in message) this.#send(from, { reply })
    else this.#dispatch(from, { reply })
  }

  #tick(): void {
    if (this.#closed) return
    const { mesh, clock, logger } = this.#init
    try {
      const alive = new Set(mesh.alive())
      this.#runnable.clear()
      this.#epochs.electorate.update(clock.now())
      for (const ownership of this.#ownerships) ownership.tick(alive)
      if (clock.now() - this.#renewed > RENEW_INTERVAL_MS) {
        this.#renewed = clock.now()
        this.#epochs.renew()
      }
    } catch (error) {
      logger.warn(`maintenance of fenced actors failed: ${(error as Error).message}`)
    }
    this.#cancel = clock.setTimer(TICK_INTERVAL_MS, () => this.#tick())
  }
}
