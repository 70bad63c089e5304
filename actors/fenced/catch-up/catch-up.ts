import { majority, type Source, type StoredVotes } from '../../../mesh/index.ts'
import { isPartition } from '../partitions/partition-core.ts'
import { createReplica, type EpochRecord, laterThan, type ReplicaState } from '../replica-core.ts'
import { type CatchUpContext, holdingOf, INDIVIDUALS, shelfOf } from './holdings.ts'
import { PAGE_SIZE, PeerReplicas, type Positions } from './peers.ts'
import { setAside } from './set-aside.ts'

/** Copied replicas are written to disk when they have this size. */
const BATCH_BYTES = 4 * 1024 * 1024

/** Brings the replicas in an old copy of a state folder up to date. docs/internals/durable-actors.md explains why that is enough. */
export class ReplicaCatchUp implements StoredVotes {
  readonly #context: CatchUpContext
  readonly #peers: PeerReplicas
  readonly #unregister: () => void

  constructor(context: CatchUpContext) {
    this.#context = context
    this.#peers = new PeerReplicas(context)
    this.#unregister = context.mesh.catchUp.register(this)
  }

  groups(): string[][] {
    const { mesh, epochs } = this.#context
    // A node that is excluded from the electorate now may have voted on first epochs before.
    const electors = [...new Set([mesh.peer, ...epochs.electorate.peers()])]
    const all = [electors, ...epochs.entries().flatMap(([, { voters, sources, erased }]) => (erased === true ? [] : [voters, sources]))]
    return [...new Map(all.map(group => [group.join(), group])).values()]
  }

  async copy(sources: Source[], signal: AbortSignal): Promise<void> {
    const { mesh, epochs, partitions } = this.#context
    for (const { peer } of sources) {
      for (const [partition, fence] of await this.#peers.fences(peer, signal)) await partitions.promise(partition, fence)
      await this.#copyFrom(peer, INDIVIDUALS, signal)
    }
    for (const [partition, record] of epochs.entries()) {
      if (!isPartition(partition) || !stores(record, mesh.peer)) continue
      const others = sources.filter(({ peer }) => stores(record, peer))
      for (const { peer } of others) await this.#copyFrom(peer, partition, signal)
      const current = others.flatMap(({ peer, isCurrent }) => (isCurrent ? [peer] : []))
      const needed = Math.min(record.voters.length - 1, majority(record.voters.length))
      if (current.length > 0 && current.length >= needed) await this.#deleteErased(partition, current, signal)
    }
  }

  setAside(peer: string, file: string, signal: AbortSignal): Promise<number> {
    return setAside(this.#context, this.#peers, { peer, file, signal })
  }

  close(): void {
    this.#unregister()
    this.#peers.close()
  }

  async #copyFrom(peer: string, partition: string, signal: AbortSignal): Promise<void> {
    const { mesh, epochs } = this.#context
    const holding = holdingOf(this.#context, partition)
    const isShared = (name: string): boolean => {
      const record = epochs.get(partition === INDIVIDUALS ? name : partition)
      // Without a record, the first epoch has only been promised.
      return record === undefined || (stores(record, mesh.peer) && stores(record, peer))
    }
    for (let after: string | undefined = ''; after !== undefined;) {
      const page: Positions = await this.#peers.positions(peer, partition, after, signal)
      const rows = page.rows.filter(({ name }) => isShared(name))
      // A partition has one fence for all of its actors.
      if (partition === INDIVIDUALS) holding.merge(rows.map(({ name, fence }) => [name, { ...createReplica(), fence }]))
      const newer = rows.filter(({ name, held }) => laterThan(held, holding.get(name).held)).map(({ name }) => name)
      const batch: [string, ReplicaState][] = []
      let size = 0
      for await (const [name, replica] of this.#peers.read(peer, partition, newer, signal)) {
        batch.push([name, replica])
        size += [...replica.log, ...replica.base.map(block => block.bytes)].reduce((sum, bytes) => sum + bytes.length, 0)
        if (size < BATCH_BYTES) continue
        holding.merge(batch.splice(0))
        size = 0
      }
      holding.merge(batch)
      after = page.rows.length === PAGE_SIZE ? page.rows.at(-1)?.name : undefined
    }
  }

  /**
   * Deletes the rows that none of these voters has. One of them has every committed row, so such a row was never committed, or its actor
   * was erased after the folder had been copied. The actor would otherwise come back.
   */
  async #deleteErased(partition: string, voters: string[], signal: AbortSignal): Promise<void> {
    const holding = holdingOf(this.#context, partition)
    const shelf = shelfOf(this.#context, partition)
    const layout = this.#peers.layout(partition)
    if (layout === null) return
    for (let names = holding.names('', PAGE_SIZE); names.length > 0; names = holding.names(names.at(-1)!, PAGE_SIZE)) {
      const answers = await Promise.all(voters.map(peer => this.#peers.positions(peer, partition, names, signal)))
      // The voters are changing, and their new ones get the actors from a majority without this node.
      if (answers.some(answer => answer.layout !== layout)) return
      const erased = names.filter((_, i) => answers.every(({ rows }) => rows[i]?.held.epoch === 0))
      this.#context.partitions.store.delete(
        shelf,
        erased.map(name => [name, holding.get(name).held.epoch + 1])
      )
    }
  }
}

function stores({ voters, sources }: EpochRecord, peer: string): boolean {
  return voters.includes(peer) || sources.includes(peer)
}
