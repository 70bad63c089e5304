import { FencedError, orTimeout } from '../../../common/index.ts'
import { Moved } from '../../calls/index.ts'
import type { PersistentState } from '../../state/index.ts'
import { Owner } from '../owner.ts'
import type { Replica } from '../owner-core.ts'
import type { EpochRecord } from '../replica-core.ts'
import { describeVoter } from '../storage-faults.ts'
import type { PartitionContext } from './context.ts'
import { ACTIVATIONS_PER_EPOCH, activationEpoch, canResume, storedSince } from './partition-core.ts'
import type { PartitionStore } from './partition-store.ts'

/** A handover waits this long for the turns in progress. No actor of the partition can be activated in the meantime. */
const HANDOVER_TIMEOUT_MS = 5000
/** A term remembers this many activations that ended with a commit in doubt. */
const MAX_ABANDONED = 1000

interface Entry {
  owner: Owner
  /** Whether the owner does maintenance, and so ends shortly. */
  visiting: boolean
  /** Whether a majority of the voters has the actor's state. */
  recovered: boolean
  /** Settles at the next change of this entry. It is created on demand. */
  changed?: PromiseWithResolvers<void>
}

/** This node's ownership of one partition for one epoch. It gives each activation an epoch of its own, and allows one owner per actor. */
export class Term {
  readonly partition: string
  readonly epoch: number
  /** The actors whose run loop has ended by itself in this term, so that they are not woken again. */
  readonly restingLoops = new Set<string>()
  /** The number of consecutive ticks at which no majority of the voters was alive. */
  ticksWithoutQuorum = 0
  readonly #context: PartitionContext
  readonly #entries = new Map<string, Entry>()
  /** The epoch of the last activation of each actor that ended with a commit in doubt. */
  readonly #abandoned = new Map<string, number>()
  readonly #store: PartitionStore
  #activations = 0
  /** Every activation from this epoch on has ended with all of its changes committed and stored on this node, or is still running. */
  #reliableFrom: number
  #ending = false
  #onEmpty: (() => void) | undefined

  constructor(context: PartitionContext, store: PartitionStore, partition: string, epoch: number) {
    this.#context = context
    this.#store = store
    this.#reliableFrom = activationEpoch(epoch, 1)
    this.partition = partition
    this.epoch = epoch
  }

  /** Whether actors may still start in this term. */
  get accepting(): boolean {
    return !this.#ending && this.#activations < ACTIVATIONS_PER_EPOCH - 1
  }

  /** The partition's record. It belongs to this term's epoch for as long as the term is accepting. */
  get record(): EpochRecord {
    return this.#context.epochs.get(this.partition)!
  }

  ownerOf(name: string): Owner | undefined {
    return this.#entries.get(name)?.owner
  }

  /** Whether an activation has lost its right to write, and may have seen changes that were never committed. */
  hasAbandoned(name: string, epoch: number): boolean {
    return epoch <= (this.#abandoned.get(name) ?? 0)
  }

  /** Returns a promise to wait for before calling `own`, if maintenance is using the actor. */
  visitTo(name: string): Promise<void> | undefined {
    const entry = this.#entries.get(name)
    return entry?.visiting === true ? nextChange(entry) : undefined
  }

  /** Returns the owner for a new activation. The term must be accepting. */
  own(name: string, visiting = false): Owner {
    const { mesh, clock, send } = this.#context
    // A visit must reach the other voters, because it serves to bring them up to date.
    const replica = visiting ? undefined : this.#committedReplica(name)
    const record = { ...this.record, epoch: activationEpoch(this.epoch, ++this.#activations) }
    const owner = new Owner({
      name,
      clock,
      hostName: peer => describeVoter(mesh, peer),
      claim: async () => ({ record, replica }),
      recovered: () => {
        entry.recovered = true
        notify(entry)
      },
      send: (to, request) => send(to, { request }),
      closed: round => {
        if (this.#entries.get(name) === entry) this.#entries.delete(name)
        if (round === undefined && entry.recovered) this.#abandon(name, record.epoch)
        if (!owner.isStoredBy(mesh.peer)) this.#reliableFrom = activationEpoch(this.epoch, this.#activations + 1)
        notify(entry)
        if (this.#entries.size === 0) this.#onEmpty?.()
      }
    })
    const entry: Entry = { owner, visiting, recovered: false }
    this.ownerOf(name)?.lose(new FencedError(`${name} has a newer activation`))
    this.#entries.set(name, entry)
    return owner
  }

  /**
   * Runs `work` on the stored state of an actor, unless it is active. Either way, a majority of the voters has its state afterwards.
   *
   * @throws Moved if the term is over, NoQuorumError, FencedError
   */
  async visit(name: string, work?: (owner: Owner, state: PersistentState | undefined) => Promise<unknown>): Promise<void> {
    for (let entry = this.#entries.get(name); entry !== undefined; entry = this.#entries.get(name)) {
      if (entry.recovered && !entry.visiting) return
      await nextChange(entry)
    }
    if (!this.accepting) throw new Moved(`${this.partition} has a new epoch`)
    const owner = this.own(name, true)
    try {
      const state = await owner.open()
      await work?.(owner, state)
    } finally {
      owner.close(false)
    }
  }

  /** Passivates all actors, and then ends the term. */
  async handOver(): Promise<void> {
    const { passivate, logger } = this.#context
    this.#ending = true
    if (this.#entries.size === 0) return
    const empty = new Promise<void>(resolve => (this.#onEmpty = resolve))
    for (const [name, { visiting }] of [...this.#entries]) {
      if (!visiting) passivate(name).catch(error => logger.warn(`${name} did not end cleanly: ${error.message}`))
    }
    await orTimeout(empty, HANDOVER_TIMEOUT_MS, () => this.end(new FencedError(`${this.partition} was handed over during a long turn`)))
  }

  /** Ends the term at once, and stops all of its actors with `error`. */
  end(error: Error): void {
    this.#ending = true
    for (const { owner } of [...this.#entries.values()]) owner.lose(error)
  }

  /** Returns this node's replica of a passivated actor if it is certain to be the committed state, which saves two rounds. */
  #committedReplica(name: string): Replica | undefined {
    const { peer } = this.#context.mesh
    const since = this.record.voters.includes(peer) ? storedSince(this.record, peer) : undefined
    if (since === undefined || this.#entries.has(name)) return undefined
    const replica = this.#store.written({ partition: this.partition, since }, name)
    return replica !== undefined && canResume(replica, this.#reliableFrom, this.epoch) ? replica : undefined
  }

  #abandon(name: string, epoch: number): void {
    this.#abandoned.set(name, epoch)
    if (this.#abandoned.size > MAX_ABANDONED) this.#abandoned.delete(this.#abandoned.keys().next().value as string)
  }
}

function nextChange(entry: Entry): Promise<void> {
  entry.changed ??= Promise.withResolvers()
  return entry.changed.promise
}

function notify(entry: Entry): void {
  entry.changed?.resolve()
  entry.changed = undefined
}
