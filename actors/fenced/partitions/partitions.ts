import { FencedError } from '../../../common/index.ts'
import type { KeyValue } from '../../../mesh/index.ts'
import type { Durable, Kind } from '../../activation/index.ts'
import { isSettled } from '../epoch-core.ts'
import type { RecoverOptions, Recovery } from '../epochs.ts'
import type { Owner } from '../owner.ts'
import type { Ownership, StateChange } from '../ownership.ts'
import { type EpochRecord, laterThan, type Position, type ReplicaReply, type ReplicaRequest, type Snapshot } from '../replica-core.ts'
import type { ReplicationMessage } from '../snapshot-transfer.ts'
import { Batches } from './batches.ts'
import type { PartitionContext } from './context.ts'
import { Maintenance, needsVoters } from './maintenance.ts'
import { activationEpoch, actorOf, isPartition, partitionEpochOf, partitionOf, storedSince } from './partition-core.ts'
import { PartitionStore, type Shelf } from './partition-store.ts'
import { PartitionedState, type PartitionedStateInit } from './partitioned-state.ts'
import { Policy } from './policy.ts'
import { Requests } from './requests.ts'
import { Terms } from './terms.ts'

/** Manages the partitions of one node: those that it owns, and those that it stores as a voter. partition-core.ts explains the rules. */
export class Partitions implements Ownership {
  readonly policy: Policy
  readonly store: PartitionStore
  readonly #context: PartitionContext
  readonly #terms: Terms
  readonly #requests: Requests
  readonly #maintenance: Maintenance
  readonly #batches: Batches
  readonly #stateInit: PartitionedStateInit

  constructor(context: PartitionContext, disk: KeyValue) {
    const policy = new Policy(context)
    const store = new PartitionStore({ store: disk, logger: context.logger, reply: (to, reply) => context.send(to, { reply }) })
    const terms = new Terms(context, store)
    const requests = new Requests(context, store, (partition, actors) => this.#maintenance.attend(partition, actors))
    this.policy = policy
    this.#context = context
    this.store = store
    this.#terms = terms
    this.#requests = requests
    this.#maintenance = new Maintenance({ context, policy, store, terms, requests })
    this.#batches = new Batches(context)
    this.#stateInit = { context, terms, requests }
    for (const partition of [...store.partitions(), ...this.#recorded()]) policy.begin(partition)
  }

  /** A number that grows while other nodes copy a partition from this one. */
  get progress(): number {
    return this.#requests.listed
  }

  termOf(name: string, epoch: number): { record: string; epoch: number } {
    return { record: partitionOf(name), epoch: partitionEpochOf(epoch) }
  }

  fenceOf(record: EpochRecord): number {
    return activationEpoch(record.epoch, 0)
  }

  durable(name: string, kind: Kind): Durable {
    return new PartitionedState(this.#stateInit, name, kind.traits.runs)
  }

  async edit(name: string, _kind: Kind | undefined, erase: boolean, change: StateChange): Promise<void> {
    const durable = new PartitionedState(this.#stateInit, name, undefined)
    let erased = false
    try {
      await durable.commit(change(await durable.open()))
      erased = erase
    } finally {
      durable.close(erased, true)
    }
  }

  ownerOf(name: string): Owner | undefined {
    return this.#terms.get(partitionOf(name))?.ownerOf(name)
  }

  isStale(name: string, epoch: number): boolean {
    const partition = partitionOf(name)
    const newest = this.#context.epochs.get(partition)?.epoch ?? 0
    return newest > partitionEpochOf(epoch) || this.#terms.get(partition)?.hasAbandoned(name, epoch) === true
  }

  blocks(name: string): Snapshot {
    if (!this.policy.hasBegun(name)) return []
    return [...this.store.base(this.#shelf(partitionOf(name)), name), ...(this.ownerOf(name)?.base ?? [])]
  }

  async promise(partition: string, epoch: number): Promise<Position> {
    this.policy.begin(partition)
    this.store.raiseFence(partition, epoch)
    return { epoch: 0, seq: 0 }
  }

  transmit(to: string, message: ReplicationMessage): void {
    this.#batches.send(to, message)
  }

  request(from: string, request: ReplicaRequest): void {
    const { send, logger } = this.#context
    const { name, epoch, round, kind } = request
    const shelf = this.#shelf(partitionOf(name))
    // A source that has just been released answers that it has nothing, and that does no harm: by then the voters have everything.
    if (kind === 'copy' || (shelf.since === 0 && kind !== 'read')) return
    try {
      const fence = activationEpoch(this.store.raiseFence(shelf.partition, partitionEpochOf(epoch)), 0)
      if (epoch < fence) send(from, { reply: { kind: 'fenced', name, epoch, round, fence } })
      else this.store.request(shelf, from, request)
    } catch (error) {
      logger.error(`the replica of ${name} cannot be used: ${(error as Error).message}`)
    }
  }

  reply(from: string, reply: ReplicaReply): void {
    const partition = partitionOf(reply.name)
    const term = this.#terms.get(partition)
    if (term !== undefined && reply.kind === 'fenced' && partitionEpochOf(reply.fence) > term.epoch)
      this.#terms.end(partition, new FencedError(`${partition} has a newer epoch than ${term.epoch}`))
    else term?.ownerOf(reply.name)?.reply(from, reply)
  }

  learned(partition: string, { epoch }: EpochRecord): void {
    this.policy.begin(partition)
    if ((this.#terms.get(partition)?.epoch ?? epoch) < epoch)
      this.#terms.end(partition, new FencedError(`${partition} has moved on to epoch ${epoch} elsewhere`))
  }

  tick(alive: Set<string>): void {
    this.#maintenance.tick(alive)
  }

  /**
   * Recovers the partition of an actor, and reports the positions of that actor's surviving replicas. The type's other partitions are
   * recovered too if they lack only the same nodes and have a survivor, because a user has no way to name them.
   */
  async recover(name: string, options: RecoverOptions): Promise<Recovery> {
    const { mesh, epochs, replicas, logger } = this.#context
    const partition = partitionOf(name)
    const recovery = await epochs.recover(partition, replicas(partition), options)
    for (const other of options.force ? this.#recorded() : []) {
      const record = epochs.get(other)!
      const lost = epochs.lost(record)
      if (actorOf(other) !== actorOf(name) || lost.length === 0 || !lost.every(peer => recovery.missing.includes(peer))) continue
      if (options.rebuild === true || record.voters.some(peer => mesh.alive().includes(peer)))
        await epochs.recover(other, replicas(other), options)
    }
    const survivors: Recovery['survivors'] = []
    for (const { peer } of recovery.survivors) {
      try {
        survivors.push({ peer, held: await this.#requests.ask(peer, 'position', name) })
      } catch (error) {
        logger.warn(`${partition} has been recovered, but ${peer} did not report its replica of ${name}: ${(error as Error).message}`)
      }
    }
    const newest = survivors.reduce((best, { held }) => (laterThan(held, best) ? held : best), { epoch: 0, seq: 0 })
    return { ...recovery, survivors, from: newest.epoch === 0 ? undefined : newest }
  }

  async drain(signal: AbortSignal | undefined): Promise<void> {
    if (!signal?.aborted) await Promise.all(this.#recorded().map(partition => this.#terms.giveUp(partition)))
  }

  /** The owner of a partition notices by itself that it needs other voters. */
  release(records: [string, EpochRecord][]): number {
    return records.filter(([partition, record]) => !isSettled(record) || needsVoters(this.#context, partition, record)).length
  }

  close(): void {
    this.#maintenance.close()
    this.#requests.close()
    this.#terms.close()
    this.store.flush()
    this.#batches.close()
  }

  #recorded(): string[] {
    return this.#context.epochs.entries().flatMap(([name]) => (isPartition(name) ? [name] : []))
  }

  /** Returns where this node stores a partition. If it does not, that is shelf 0, which is always empty. */
  #shelf(partition: string): Shelf {
    const { epochs, mesh } = this.#context
    const record = epochs.get(partition)
    return { partition, since: (record && storedSince(record, mesh.peer)) ?? 0 }
  }
}
