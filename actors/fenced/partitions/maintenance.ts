// The work on partitions follows these events:
//
// - A timer of a passivated actor is due. The voters find it in an index on disk and tell the owner, which wakes the actor.
// - A voter leaves or stays dead. A new epoch names other voters, and the owner copies the actors in the background. Until it is done, an
//   activation reads a majority of the old voters and a majority of the new ones, and the voters cannot change again.
// - A node joins or returns. The partitions that placement assigns to it are handed over one at a time, and keep their voters.
// - An actor is erased. When all voters are alive, they first delete its older rows, and then the empty rows that hid those.
//
// Before a planned change of epoch, the owner passivates the partition's actors. It waits up to 5 s for their turns, and the caller of a
// longer one gets OutcomeUnknownError. After SIGTERM, a node has too little time to copy many actors, and remains a voter of the other
// partitions like one that has crashed. `mesh leave` waits until all are copied.
import pLimit, { type LimitFunction } from 'p-limit'
import { NoQuorumError } from '../../../common/index.ts'
import { Elsewhere } from '../../calls/index.ts'
import { isSettled } from '../epoch-core.ts'
import type { EpochRecord } from '../replica-core.ts'
import type { PartitionContext } from './context.ts'
import { DueActors } from './due-actors.ts'
import { migrate } from './migration.ts'
import { actorOf, isPartition, storedSince } from './partition-core.ts'
import type { PartitionStore } from './partition-store.ts'
import type { Policy } from './policy.ts'
import type { Requests } from './requests.ts'
import type { Term } from './term.ts'
import type { Terms } from './terms.ts'
import { transfer } from './transfer.ts'

/** A dead voter is replaced, and a partition moves to the node that placement prefers, after this many ticks. */
const CHANGE_TICKS = 20
/** The actors of a partition stop after this many ticks without a live majority of its voters. */
const NO_QUORUM_TICKS = 4
/** The delay before work that has failed or is incomplete is tried again. */
const RETRY_MS = 2000
/** The number of keys that one tick deletes from partitions that this node no longer stores. */
const DELETIONS_PER_TICK = 2000

type Repair = 'give-up' | 'transfer' | 'change-voters'

export interface MaintenanceInit {
  context: PartitionContext
  policy: Policy
  store: PartitionStore
  terms: Terms
  requests: Requests
}

/** Does the work on partitions that no call would trigger: it replaces voters, spreads owners, migrates actors, and cleans up. */
export class Maintenance {
  readonly #init: MaintenanceInit
  readonly #due: DueActors
  /** For how many ticks each partition has needed a repair. */
  readonly #ticks = new Map<string, number>()
  /** The tasks that are queued or running, and those that must not run again yet. */
  readonly #blockedUntil = new Map<string, number>()
  /** Work is done on one partition at a time, so that it leaves room for calls. */
  readonly #repairs = pLimit(1)
  readonly #migrations = pLimit(1)
  #closed = false

  constructor(init: MaintenanceInit) {
    this.#init = init
    this.#due = new DueActors(init.context, init.store, init.requests)
  }

  tick(alive: Set<string>): void {
    const { context, policy, store } = this.#init
    const unmigrated = new Map<string, string[]>()
    let deletions = context.mesh.catchUp.isPreserving() ? 0 : DELETIONS_PER_TICK
    policy.count()
    for (const [name, record] of context.epochs.entries()) {
      if (isPartition(name)) {
        this.#checkTerm(name, record, alive)
        this.#checkRepair(name, record)
        this.#due.scan(name, record, alive, () => this.#responsible(name))
        const since = storedSince(record, context.mesh.peer) ?? record.epoch
        if (deletions > 0) deletions -= store.deleteBefore({ partition: name, since }, deletions)
        continue
      }
      const partition = record.erased === true ? undefined : policy.partitionOf(name)
      if (partition === undefined) continue
      if (!unmigrated.has(partition)) unmigrated.set(partition, [])
      unmigrated.get(partition)!.push(name)
    }
    for (const [partition, actors] of unmigrated) {
      if (this.#isResponsible(partition))
        this.#schedule(this.#migrations, `migration of ${partition}`, () => this.#migrate(partition, actors))
    }
  }

  /** Handles a voter's report of actors that are due or have no state. */
  async attend(partition: string, actors: string[]): Promise<void> {
    if (this.#init.context.epochs.get(partition) !== undefined) await this.#due.attend(await this.#acquire(partition), actors)
  }

  close(): void {
    this.#closed = true
  }

  /** Returns the node that maintains a partition: its owner, or else the node that will become its owner. */
  #responsible(partition: string): string {
    const { mesh, epochs, staying } = this.#init.context
    const record = epochs.get(partition)
    if (record !== undefined && mesh.alive().includes(record.owner)) return record.owner
    const candidates = staying()
    return this.#preferred(partition) ?? record?.voters.find(peer => candidates.includes(peer)) ?? candidates[0] ?? mesh.peer
  }

  #isResponsible(partition: string): boolean {
    return this.#responsible(partition) === this.#init.context.mesh.peer
  }

  #preferred(partition: string): string | undefined {
    const { preferred, staying } = this.#init.context
    const node = preferred(partition)
    return node !== undefined && staying().includes(node) ? node : undefined
  }

  #acquire(partition: string): Promise<Term> {
    return this.#init.terms.acquire(partition, () => {
      if (!this.#isResponsible(partition)) throw new Elsewhere(this.#responsible(partition))
    })
  }

  /** Stops the actors of a partition whose owner cannot see a majority of its voters. */
  #checkTerm(partition: string, { voters }: EpochRecord, alive: Set<string>): void {
    const { context, terms } = this.#init
    const term = terms.get(partition)
    if (term === undefined) return
    // When the code returns, all loops start again.
    if (!context.runnable(actorOf(partition))) term.restingLoops.clear()
    const missing = voters.filter(peer => !alive.has(peer))
    term.ticksWithoutQuorum = missing.length * 2 >= voters.length ? term.ticksWithoutQuorum + 1 : 0
    if (term.ticksWithoutQuorum < NO_QUORUM_TICKS) return
    const hosts = missing.map(peer => context.mesh.hostName(peer)).join(', ')
    terms.end(
      partition,
      new NoQuorumError(`${partition} has stopped because ${missing.length} of its ${voters.length} voters are gone: ${hosts}`)
    )
  }

  #checkRepair(partition: string, record: EpochRecord): void {
    const { mesh, staying } = this.#init.context
    const repair = this.#repairOf(partition)
    const ticks = repair === undefined ? 0 : (this.#ticks.get(partition) ?? 0) + 1
    this.#ticks.set(partition, ticks)
    if (repair === undefined) return
    const [alive, stay] = [mesh.alive(), staying()]
    const leaving = [record.owner, ...record.voters].some(peer => alive.includes(peer) && !stay.includes(peer))
    if (repair === 'transfer' || leaving || ticks >= CHANGE_TICKS)
      this.#schedule(this.#repairs, `repair of ${partition}`, () => this.#repair(partition))
  }

  /** Returns what this node must do for a partition next, if anything. */
  #repairOf(partition: string): Repair | undefined {
    const { mesh, epochs, staying } = this.#init.context
    const record = epochs.get(partition)!
    if (!this.#isResponsible(partition) || epochs.lost(record).length > 0) return undefined
    const misplaced = record.owner === mesh.peer && (this.#preferred(partition) ?? mesh.peer) !== mesh.peer
    if (misplaced && !staying().includes(mesh.peer)) return 'give-up'
    if (!isSettled(record)) return 'transfer'
    if (needsVoters(this.#init.context, partition, record)) return 'change-voters'
    return misplaced ? 'give-up' : undefined
  }

  async #repair(partition: string): Promise<void> {
    const { context, terms, requests } = this.#init
    const repair = this.#repairOf(partition)
    this.#ticks.delete(partition)
    if (repair === undefined) return
    if (repair === 'give-up') {
      await terms.giveUp(partition)
      return context.moved(partition)
    }
    if (repair === 'change-voters') await terms.changeVoters(partition)
    const term = await this.#acquire(partition)
    if (!isSettled(term.record)) await transfer(context, requests, term)
  }

  async #migrate(partition: string, actors: string[]): Promise<void> {
    const { context, policy, requests } = this.#init
    let count = 0
    for (const name of actors) {
      const isDue = () => {
        const record = context.epochs.get(name)
        return record !== undefined && record.erased !== true && context.epochs.lost(record).length === 0
      }
      if (!isDue() || policy.partitionOf(name) === undefined) continue
      const term = await this.#acquire(partition)
      await term
        .visit(name, async (owner, stored) => {
          if (!isDue()) return
          await migrate(context, requests, name, owner, stored)
          count++
        })
        .catch(error => context.logger.debug(`${name} will be migrated later: ${error.message}`))
    }
    if (count > 0) context.logger.info(`migrated ${count} of the fenced actors of the partition ${partition}`)
  }

  /** Queues a task unless it is queued already or has just run. */
  #schedule(queue: LimitFunction, task: string, run: () => Promise<void>): void {
    const { clock, logger } = this.#init.context
    if ((this.#blockedUntil.get(task) ?? 0) > clock.now()) return
    this.#blockedUntil.set(task, Infinity)
    queue(() => (this.#closed ? undefined : run()))
      .catch(error => logger.debug(`the ${task} will be repeated: ${error.message}`))
      .finally(() => this.#blockedUntil.set(task, clock.now() + RETRY_MS))
  }
}

/**
 * Whether a partition must get other voters. A voter that stops and that no node can replace keeps its place while the others are a
 * majority. Otherwise restarting a node would copy every actor twice.
 */
export function needsVoters(context: PartitionContext, partition: string, { voters }: EpochRecord): boolean {
  const { mesh, epochs, replicas } = context
  const wanted = epochs.voters(partition, voters, replicas(partition))
  if (wanted.some(peer => !voters.includes(peer))) return true
  if (wanted.length === voters.length) return false
  const staying = context.staying()
  const known = [...mesh.members().flatMap(member => (member.state === 'left' ? [] : [member.peer])), ...mesh.missing()]
  const isObsolete = (peer: string) => !wanted.includes(peer) && (staying.includes(peer) || !known.includes(peer))
  return voters.some(isObsolete) || voters.filter(peer => staying.includes(peer)).length * 2 <= voters.length
}
