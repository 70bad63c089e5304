// An export must find every acknowledged write without claiming each actor. With a quorum of the electorate, it asks every live member for
// the actors that have their own records. It then lists each partition from a majority of its voters and of its sources. A node refuses if
// it has promised a later epoch, so those answers prove that no later epoch has acknowledged anything. A second request reads each state
// from the newest replica, which also leaves out an actor that was erased meanwhile.

import pLimit from 'p-limit'
import { NoQuorumError, UnreachableError } from '../../common/index.ts'
import { actorOf, laterThan, type Position, partitionOf, quorum } from '../fenced/index.ts'
import { encodeState } from '../state/index.ts'
import { TASK_ACTOR } from '../tasks/client.ts'
import type { ActorEntry, ActorStorage } from './entry.ts'
import { compareUtf8, firstSorted, mergePages, type Page } from './pages-core.ts'
import { BATCH_SIZE, type Handlers, type InventoryInit, type Requests, SOFT_PAGE_SIZE } from './requests.ts'

/** The number of nodes or partitions that are asked at a time. */
const CONCURRENCY = 8
/** After this many failed attempts to list a partition, its owner is made to start the epoch that may be pending. */
const ATTEMPTS_BEFORE_CLAIM = 4

/** An actor that a scan has found. */
export interface Found {
  address: string
  storage: ActorStorage
  /** In a partition: the node that has the newest replica, and which of its copies of the partition that is in. */
  replica?: { peer: string; since: number; held: Position; empty: boolean }
  /** Whether the actor's creation has begun, but is not known to have succeeded. */
  undecided?: boolean
}

export interface Scan {
  prefix: string
  after: string
  /** About how many actors the caller wants. It only sets the size of the requests. */
  wanted: number
  fenced: boolean
  soft: boolean
  signal: AbortSignal
}

/** A sorted list of actors, with the part that has been fetched but not yet merged. */
interface Source extends Page<Found> {
  pageSize: number
  fetch(after: string): Promise<Page<Found>>
}

/** Returns the handlers with which a node lists what it has. */
export function listingHandlers(init: InventoryInit): Pick<Handlers, 'individuals' | 'partitions' | 'soft' | 'rows'> {
  const { mesh, activations } = init
  // Tasks belong to users, but appear only in a list that asks for them.
  const isHidden = (actor: string, prefix: string) => init.isBuiltIn(actor) && !(actor === TASK_ACTOR && prefix.startsWith(`${actor}/`))
  const { stored } = init.fenced
  const within = (prefix: string, after: string) => (address: string) =>
    address.startsWith(prefix) && compareUtf8(address, after) > 0 && !isHidden(actorOf(address), prefix)
  return {
    individuals: ({ prefix, after }) => {
      const { recorded, undecided } = stored.individuals()
      return { recorded: recorded.filter(within(prefix, after)), undecided: undecided.filter(within(prefix, after)) }
    },
    partitions: ({ prefix }) =>
      stored.partitions().filter(partition => {
        const actor = actorOf(partition)
        return !isHidden(actor, prefix) && (`${actor}/`.startsWith(prefix) || prefix.startsWith(`${actor}/`))
      }),
    soft: ({ prefix, after, limit }) => {
      const active = activations.list().flatMap(({ name, kind, activation }) => {
        return kind.fenced || kind.stateVersion === undefined || activation.pinned ? [] : [name]
      })
      const ending = activations.ending().filter(name => {
        const kind = init.kind(actorOf(name))
        return kind?.fenced === false && kind.stateVersion !== undefined
      })
      return firstSorted([...active, ...ending, ...activations.passivated.names()].filter(within(prefix, after)), limit)
    },
    rows: async ({ partition, epoch, settled, ...range }, from) => {
      const view = stored.view(partition)
      if (from !== mesh.peer && (view?.epoch !== epoch || view.settled !== settled)) await mesh.records.compare(from)
      return stored.rows(partition, { epoch, settled }, range)
    }
  }
}

/** Finds the actors of the whole mesh. It finds every fenced actor that had an acknowledged write when the scan began, or else fails. */
export class Listing {
  readonly #init: InventoryInit
  readonly #requests: Requests
  readonly #write: (entry: ActorEntry, signal: AbortSignal) => Promise<unknown>

  /** @param write - imports an actor without replacing anything */
  constructor(init: InventoryInit, requests: Requests, write: (entry: ActorEntry, signal: AbortSignal) => Promise<unknown>) {
    this.#init = init
    this.#requests = requests
    this.#write = write
  }

  /** Yields the actors in order, in batches. @throws NoQuorumError */
  async *scan(scan: Scan): AsyncGenerator<Found[]> {
    const sources = [...(scan.fenced ? await this.#fencedSources(scan) : []), ...(scan.soft ? [this.#softSource(scan)] : [])]
    const refill = async (source: Source) => {
      if (source.end === undefined || source.items.length >= source.pageSize) return
      const { items, end } = await source.fetch(source.end)
      Object.assign(source, { items: [...source.items, ...items], end })
    }
    for (;;) {
      await pLimit(CONCURRENCY).map(sources, refill)
      // The actors with records come first, so that one which is being migrated is read through its owner.
      const { items, end } = mergePages(sources, () => false)
      yield items
      if (end === undefined) return
    }
  }

  async #fencedSources(scan: Scan): Promise<Source[]> {
    const { prefix, after, signal } = scan
    const found = new Map<string, Found>()
    const partitions = new Set<string>()
    // An actor's record is retired only when its partition has the state. In this order, an actor that migrates is therefore not missed.
    await this.#askAll(signal, async peer => {
      this.#init.fenced.stored.checkElectorate()
      const { recorded, undecided } = await this.#requests.ask(peer, 'individuals', { prefix, after }, signal)
      for (const address of recorded) found.set(address, { address, storage: 'record' })
      for (const address of undecided) if (!found.has(address)) found.set(address, { address, storage: 'record', undecided: true })
    })
    await this.#askAll(signal, async peer => {
      this.#init.fenced.stored.checkElectorate()
      for (const partition of await this.#requests.ask(peer, 'partitions', { prefix }, signal)) partitions.add(partition)
    })
    const items = [...found.values()].sort((a, b) => compareUtf8(a.address, b.address))
    const individuals = { items, end: undefined, pageSize: 0, fetch: async () => ({ items: [], end: undefined }) }
    return [individuals, ...[...partitions].flatMap(partition => this.#partitionSource(partition, scan) ?? [])]
  }

  #softSource({ prefix, after, wanted, signal }: Scan): Source {
    const limit = Math.min(SOFT_PAGE_SIZE, wanted)
    const fetch = async (after: string) => {
      const pages = await this.#askAll(signal, async (peer): Promise<Page<Found>> => {
        const addresses = await this.#requests.ask(peer, 'soft', { prefix, after, limit }, signal)
        return { items: addresses.map(address => ({ address, storage: 'memory' })), end: addresses[limit - 1] }
      })
      return mergePages(pages, () => false)
    }
    return { items: [], end: after, pageSize: limit, fetch }
  }

  /** Returns undefined if the scan begins after the last address of the partition's type. */
  #partitionSource(partition: string, { prefix, after, wanted, signal }: Scan): Source | undefined {
    const type = `${actorOf(partition)}/`
    const keyOf = (address: string) => (address.startsWith(type) ? address.slice(type.length) : '')
    if (!after.startsWith(type) && compareUtf8(after, type) > 0) return undefined
    // Each partition has about a 64th of the actors, so twice that usually fills the caller's page in one round.
    const limit = Math.min(BATCH_SIZE, Math.ceil(wanted / 32) + 4)
    const fetch = (after: string) =>
      this.#requests.retry(signal, async attempt => {
        if (attempt > 0) await this.#catchUp(partition, attempt, signal)
        return await this.#rows(partition, { prefix: keyOf(prefix), after: keyOf(after), limit }, signal)
      })
    return { items: [], end: after, pageSize: limit, fetch }
  }

  /** Lists a page of a partition from a majority of its voters, which between them have every committed change. */
  async #rows(partition: string, range: { prefix: string; after: string; limit: number }, signal: AbortSignal): Promise<Page<Found>> {
    const { mesh, fenced } = this.#init
    fenced.stored.checkQuorum(partition)
    const view = fenced.stored.view(partition)
    if (view === undefined) throw new UnreachableError(`the first epoch of ${partition} has not been decided`)
    const { groups, ...term } = view
    const pages = new Map<string, Page<Required<Omit<Found, 'undecided'>>>>()
    const failures: string[] = []
    const ask = async (peer: string) => {
      if (!mesh.alive().includes(peer)) throw new UnreachableError('it is down')
      const { since, rows } = await this.#requests.ask(peer, 'rows', { partition, ...term, ...range }, signal)
      const items = rows.map(([key, epoch, seq, empty]) => {
        return {
          address: `${actorOf(partition)}/${key}`,
          storage: 'partition' as const,
          replica: { peer, since, held: { epoch, seq }, empty }
        }
      })
      pages.set(peer, { items, end: items[range.limit - 1]?.address })
    }
    const peers = [...new Set(groups.flat())]
    await Promise.all(peers.map(peer => ask(peer).catch(error => failures.push(`${mesh.hostName(peer)}: ${error.message}`))))
    if (groups.some(group => group.filter(peer => pages.has(peer)).length < quorum(group)))
      throw new NoQuorumError(`${partition} cannot be read from a majority of the nodes that store it (${failures.join('; ')})`)
    // Reading from this node is cheapest, so its replica wins a tie.
    const { items, end } = mergePages([...pages.values()], ({ replica }, { replica: earlier }) => {
      return replica.peer === mesh.peer ? !laterThan(earlier.held, replica.held) : laterThan(replica.held, earlier.held)
    })
    return { items: items.filter(item => !item.replica.empty), end }
  }

  /** Learns a partition's newest record. If its proposer has died, there is none until a node claims the partition. */
  async #catchUp(partition: string, attempt: number, signal: AbortSignal): Promise<void> {
    const { mesh, fenced } = this.#init
    const voters = fenced.stored.view(partition)?.groups.flat()
    const others = mesh.alive().filter(peer => peer !== mesh.peer && (voters?.includes(peer) ?? true))
    // The attempt that follows reports the nodes that do not answer.
    await Promise.allSettled(others.slice(0, CONCURRENCY).map(peer => mesh.records.compare(peer)))
    fenced.stored.checkQuorum(partition)
    if (attempt < ATTEMPTS_BEFORE_CLAIM) return
    let key = 0
    while (partitionOf(`${actorOf(partition)}/${key}`) !== partition) key++
    const nothing = encodeState({ version: 1, fields: new Map() })
    await this.#write({ address: `${actorOf(partition)}/${key}`, storage: 'partition', runs: false, bytes: nothing }, signal)
  }

  /** Runs a step for every live member. It starts again if one of them fails, until that one answers or counts as dead. */
  #askAll<T>(signal: AbortSignal, step: (peer: string) => Promise<T>): Promise<T[]> {
    return this.#requests.retry(signal, () => pLimit(CONCURRENCY).map(this.#init.mesh.alive(), step))
  }
}
