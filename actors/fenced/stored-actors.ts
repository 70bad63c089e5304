import { NoQuorumError, UnreachableError } from '../../common/index.ts'
import type { PersistentState } from '../state/index.ts'
import { isSettled } from './epoch-core.ts'
import type { Epochs } from './epochs.ts'
import type { FencedHost } from './ownership.ts'
import { LOOP, PROVISIONAL } from './partitions/markers.ts'
import { isPartition, partitionOf, readGroups, storedSince } from './partitions/partition-core.ts'
import type { PartitionStore, RowSummary } from './partitions/partition-store.ts'
import type { Policy } from './partitions/policy.ts'

/** Says where the actors of a partition are stored during one of its epochs. */
export interface PartitionView {
  epoch: number
  /** Whether the voters have everything from earlier epochs. */
  settled: boolean
  /** A majority of each of these groups of nodes has every committed change. */
  groups: string[][]
}

/** Shows what this node knows and stores of fenced actors, without changing any owner. docs/internals/durable-actors.md has the rules. */
export class StoredActors {
  readonly #mesh: FencedHost['mesh']
  readonly #epochs: Epochs
  readonly #store: PartitionStore
  readonly #policy: Policy

  constructor(mesh: FencedHost['mesh'], epochs: Epochs, { store, policy }: { store: PartitionStore; policy: Policy }) {
    this.#mesh = mesh
    this.#epochs = epochs
    this.#store = store
    this.#policy = policy
  }

  /** Returns the actors with a record of their own, and those on whose first epoch this node has voted without learning the result. */
  individuals(): { recorded: string[]; undecided: string[] } {
    const recorded = this.#epochs.entries().flatMap(([name, { erased }]) => (isPartition(name) || erased === true ? [] : [name]))
    return { recorded, undecided: this.#epochs.registers().filter(name => !isPartition(name) && this.#epochs.get(name) === undefined) }
  }

  /** Returns the partitions that have a record, or on whose first epoch this node has voted. */
  partitions(): string[] {
    return [...new Set([...this.#epochs.entries().map(([name]) => name), ...this.#epochs.registers()].filter(isPartition))]
  }

  /** Puts the actor into its partition, however few actors its type has so far. */
  beginPartition(name: string): void {
    this.#policy.begin(partitionOf(name))
  }

  /** @throws NoQuorumError if actors may have been created by nodes that this one cannot reach */
  checkElectorate(): void {
    const missing = this.#epochs.electorate.blockedBy()
    if (missing.length === 0) return
    const message = `the actors cannot be listed because too few voting nodes are reachable; start or reconnect ${this.#hosts(missing)}`
    throw new NoQuorumError(message, { retryable: false })
  }

  /** @throws NoQuorumError if too many of the nodes that store an actor or a partition are down */
  checkQuorum(name: string): void {
    const record = this.#epochs.get(name)
    const missing = record === undefined || record.erased === true ? [] : this.#epochs.lost(record)
    if (missing.length === 0) return
    const advice = `start or reconnect ${this.#hosts(missing)}, or use mesh recover if they are permanently lost`
    throw new NoQuorumError(`${name} cannot be read because too few of the nodes that store it are reachable; ${advice}`, {
      retryable: false
    })
  }

  view(partition: string): PartitionView | undefined {
    const record = this.#epochs.get(partition)
    return record && { epoch: record.epoch, settled: isSettled(record), groups: readGroups(record) }
  }

  /**
   * Lists this node's replicas in a partition. `since` identifies the copy of the partition that they belong to.
   *
   * @throws UnreachableError unless this node has the same view, and has promised no later epoch
   */
  rows(
    partition: string,
    { epoch, settled }: Omit<PartitionView, 'groups'>,
    range: { prefix: string; after: string; limit: number }
  ): { since: number; rows: RowSummary[] } {
    if (this.#mesh.catchUp.isBehind()) throw new UnreachableError(`${this.#hosts([this.#mesh.peer])} is catching up`)
    const [view, since] = [this.view(partition), this.#since(partition)]
    if (view?.epoch !== epoch || view.settled !== settled || since === undefined || this.#store.fence(partition) > epoch)
      throw new UnreachableError(`${partition} is changing its owner or its voters`)
    return { since, rows: this.#store.rows({ partition, since }, range) }
  }

  /** Reads this node's replica of an actor in a partition. Returns undefined if only the actor's owner can tell its state. */
  read(name: string, since: number): { state: PersistentState; runs: boolean } | undefined {
    const partition = partitionOf(name)
    if (this.#since(partition) !== since) return undefined
    const state = this.#store.state({ partition, since }, name) ?? { version: 1, fields: new Map() }
    return state.fields.has(PROVISIONAL) ? undefined : { state, runs: state.fields.delete(LOOP) }
  }

  #since(partition: string): number | undefined {
    const record = this.#epochs.get(partition)
    return record && storedSince(record, this.#mesh.peer)
  }

  #hosts(peers: string[]): string {
    return peers.map(peer => this.#mesh.hostName(peer)).join(', ')
  }
}
