import { type Clock, FencedError, NoQuorumError, Timers, UnreachableError } from '../../common/index.ts'
import type { Durable } from '../activation/index.ts'
import { encodePatch, type Patch, type PersistentState } from '../state/index.ts'
import {
  createOwner,
  isStoredBy,
  lastRound,
  type OwnerEffect,
  type OwnerEvent,
  type OwnerState,
  ownerStep,
  type Replica
} from './owner-core.ts'
import type { EpochRecord, ReplicaReply, ReplicaRequest, Snapshot } from './replica-core.ts'
import { MAX_LOG_BYTES, MAX_LOG_ENTRIES } from './replicas.ts'
import { fold, open } from './snapshot.ts'

/** A larger change is not sent as a log entry, but as the snapshot blocks that it modifies. */
const MAX_ENTRY_BYTES = 128 * 1024

export interface OwnerInit {
  name: string
  clock: Clock
  hostName(peer: string): string
  /**
   * Makes this node the actor's owner. `round` is its last round in the same epoch, if there was one. `replica` is the committed state,
   * if this node is certain to have it.
   */
  claim(): Promise<{ record: EpochRecord; round?: number; replica?: Replica | undefined }>
  /** Called once a majority of the voters has the committed state. */
  recovered(): void
  /** Throws if the actor may not start from the committed state. */
  check?(state: PersistentState | undefined): void
  send(to: string, request: ReplicaRequest): void
  /** Called when the owner ends. `round` is its last round, or undefined if a new epoch is needed. `erased` means the state was deleted. */
  closed(round: number | undefined, erased: boolean, failed: boolean): void
}

/** Commits the state of one activation to its voters, by executing the effects of the state machine in owner-core.ts. */
export class Owner implements Durable {
  readonly #init: OwnerInit
  readonly #writers = new Map<number, { resolve(): void; reject(error: Error): void }>()
  readonly #timers: Timers
  readonly #recovered = Promise.withResolvers<{ base: Snapshot; log: Uint8Array[] }>()
  #state: OwnerState | undefined
  #lost: Error | undefined
  #onLost: ((error: Error) => void) | undefined
  #sequence = 0
  #closed = false
  /** The number of consecutive ticks at which no majority of the voters was alive. */
  ticksWithoutQuorum = 0

  constructor(init: OwnerInit) {
    this.#init = init
    this.#timers = new Timers(init.clock, id => this.#step({ type: 'timer', id }))
    // The owner may be closed before open() awaits this promise.
    this.#recovered.promise.catch(() => {})
  }

  get epoch(): number {
    return this.#state?.record.epoch ?? 0
  }

  /** Why this owner may no longer write, if that is the case. */
  get lost(): Error | undefined {
    return this.#lost
  }

  /** The snapshot of the actor's state, without the changes in the log. */
  get base(): Snapshot {
    return this.#state?.base ?? []
  }

  /** Whether no commit is in doubt, and a voter has stored all of them. */
  isStoredBy(voter: string): boolean {
    return this.#state !== undefined && isStoredBy(this.#state, voter)
  }

  onLost(callback: (error: Error) => void): void {
    this.#onLost = callback
  }

  async open(): Promise<PersistentState | undefined> {
    const { record, round, replica } = await this.#init.claim()
    if (this.#closed) throw this.#endedError()
    this.#state = createOwner(this.#init.name, record, round)
    this.#step(replica === undefined ? { type: 'begin' } : { type: 'resume', replica })
    const { base, log } = await this.#recovered.promise
    const state = open(base, log)
    this.#init.check?.(state)
    return state
  }

  commit(patch: Patch | undefined): Promise<void> {
    if (this.#lost !== undefined) return Promise.reject(this.#lost)
    if (this.#closed) return Promise.reject(this.#endedError())
    const entry = patch === undefined ? undefined : encodePatch(patch)
    const id = ++this.#sequence
    const { promise, resolve, reject } = Promise.withResolvers<void>()
    this.#writers.set(id, { resolve, reject })
    if (entry === undefined || entry.byteLength <= MAX_ENTRY_BYTES) this.#step({ type: 'commit', id, entry })
    else this.#step({ type: 'replace', id, base: fold(this.#state!.base, [...this.#state!.log, entry]) })
    return promise
  }

  reply(from: string, reply: ReplicaReply): void {
    this.#step({ type: 'reply', from, reply })
  }

  lose(error: Error): void {
    if (this.#lost !== undefined || this.#closed) return
    this.#lost = error
    if (this.#state !== undefined) this.#state.phase = 'lost'
    this.#recovered.reject(error)
    for (const writer of this.#writers.values()) writer.reject(error)
    this.#writers.clear()
    this.#onLost?.(error)
  }

  close(erased: boolean, failed = false): void {
    if (this.#closed) return
    this.#closed = true
    this.#timers.clear()
    const round = this.#state && lastRound(this.#state)
    if (round === undefined) this.#recovered.reject(this.#endedError())
    for (const writer of this.#writers.values()) writer.reject(this.#endedError())
    this.#writers.clear()
    this.#init.closed(round, erased && round !== undefined, failed)
  }

  #endedError(): UnreachableError {
    return new UnreachableError(`the activation of ${this.#init.name} on this node has ended`)
  }

  #step(event: OwnerEvent): void {
    const state = this.#state
    if (state === undefined || this.#closed) return
    const { clock } = this.#init
    for (const effect of ownerStep(state, event, { now: clock.now() })) this.#carryOut(effect, state)
    if (state.phase !== 'serving') return
    const large = event.type === 'commit' && state.log.reduce((sum, e) => sum + e.length, 0) > MAX_LOG_BYTES
    if (large || state.log.length >= 2 * MAX_LOG_ENTRIES) {
      // Lagging replicas catch up from the log, so recent entries are kept unless the log is too large.
      const entries = large ? state.log.length : state.log.length - MAX_LOG_ENTRIES
      const base = fold(state.base, state.log.slice(0, entries))
      ownerStep(state, { type: 'folded', base, entries }, { now: clock.now() })
    }
  }

  #carryOut(effect: OwnerEffect, state: OwnerState): void {
    switch (effect.type) {
      case 'send':
        this.#init.send(effect.to, effect.request)
        break
      case 'recovered':
        this.#init.recovered()
        this.#recovered.resolve(effect)
        break
      case 'safe':
        this.#writers.get(effect.id)?.resolve()
        this.#writers.delete(effect.id)
        break
      case 'lost': {
        const missing = effect.missing.map(this.#init.hostName).join(', ')
        this.lose(
          effect.reason === 'fenced'
            ? new FencedError(`${state.name} has a newer epoch than ${state.record.epoch}`)
            : new NoQuorumError(`${state.name} cannot reach a majority of its ${effect.asked} replicas; missing ${missing}`)
        )
        break
      }
      case 'setTimer':
      case 'cancelTimer':
        this.#timers.apply(effect)
        break
    }
  }
}
