import { type Clock, FencedError, NoQuorumError, Timers, UnreachableError } from '../../../common/index.ts'
import type { Durable } from '../activation/index.ts'
import { encodePatch, type KeptState, type Patch } from '../state/index.ts'
import { createOwner, lastRound, type OwnerEffect, type OwnerEvent, type OwnerState, ownerStep } from './owner-core.ts'
import type { EpochRecord, ReplicaReply, ReplicaRequest, Snapshot } from './replica-core.ts'
import { FOLD, MAX_LOG } from './replicas.ts'
import { fold, open } from './snapshot.ts'

/** Largest change that is sent as such, bytes: of a larger one the blocks that it touches. */
const MAX_ENTRY = 128 * 1024

export interface OwnerInit {
  name: string
  clock: Clock
  hostName(peer: string): string
  /** Has this node own the actor; `round` is that of its last question in the same epoch, if there was one. */
  claim(): Promise<{ record: EpochRecord; round?: number }>
  /** The voters have all that there is. */
  recovered(): void
  send(to: string, request: ReplicaRequest): void
  /** It ended: in order, after question `round`, or `undefined` when it may not simply go on. `erased`: for good, and its state is gone. */
  closed(round: number | undefined, erased: boolean, failed: boolean): void
}

/** Carries out the effects of the owner core, for one activation. */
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
  /** Looks in a row at which a majority of the voters was gone. */
  missing = 0

  constructor(init: OwnerInit) {
    this.#init = init
    this.#timers = new Timers(init.clock, id => this.#step({ type: 'timer', id }))
    this.#recovered.promise.catch(() => {})
  }

  get epoch(): number {
    return this.#state?.record.epoch ?? 0
  }

  /** What it has of the actor's state, but for the latest changes. */
  get base(): Snapshot {
    return this.#state?.base ?? []
  }

  onLost(callback: (error: Error) => void): void {
    this.#onLost = callback
  }

  async open(): Promise<KeptState | undefined> {
    const { record, round } = await this.#init.claim()
    if (this.#closed) throw new UnreachableError(`${this.#init.name} has ended here`)
    this.#state = createOwner(this.#init.name, record, round)
    this.#step({ type: 'begin' })
    const { base, log } = await this.#recovered.promise
    return open(base, log)
  }

  commit(patch: Patch | undefined): Promise<void> {
    if (this.#lost !== undefined) return Promise.reject(this.#lost)
    if (this.#closed) return Promise.reject(new UnreachableError(`${this.#init.name} has ended here`))
    const entry = patch === undefined ? undefined : encodePatch(patch)
    const id = ++this.#sequence
    const { promise, resolve, reject } = Promise.withResolvers<void>()
    this.#writers.set(id, { resolve, reject })
    if (entry === undefined || entry.byteLength <= MAX_ENTRY) this.#step({ type: 'commit', id, entry })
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
    this.#recovered.reject(new UnreachableError(`${this.#init.name} has ended here`))
    for (const writer of this.#writers.values()) writer.reject(new UnreachableError(`${this.#init.name} has ended here`))
    this.#writers.clear()
    const round = this.#state && lastRound(this.#state)
    this.#init.closed(round, erased && round !== undefined, failed)
  }

  #step(event: OwnerEvent): void {
    const state = this.#state
    if (state === undefined || this.#closed) return
    const { clock } = this.#init
    for (const effect of ownerStep(state, event, { now: clock.now() })) this.#carryOut(effect, state)
    if (state.phase !== 'serving') return
    const large = event.type === 'commit' && state.log.reduce((sum, e) => sum + e.length, 0) > MAX_LOG
    if (large || state.log.length >= 2 * FOLD) {
      // What a copy lacks is sent from the log: only what is old is folded.
      const entries = large ? state.log.length : state.log.length - FOLD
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
            : new NoQuorumError(`${state.name}: a majority of ${effect.asked} copies does not answer; missing ${missing}`)
        )
        break
      }
      case 'setTimer':
        this.#timers.set(effect.id, effect.delay)
        break
      case 'cancelTimer':
        this.#timers.cancel(effect.id)
        break
    }
  }
}
