import { FencedError, NoQuorumError, UnreachableError } from '../../../common/index.ts'
import type { Durable } from '../../activation/index.ts'
import { Elsewhere, Moved } from '../../calls/index.ts'
import type { Patch, PersistentState } from '../../state/index.ts'
import { checkName } from '../epochs.ts'
import type { Owner } from '../owner.ts'
import type { PartitionContext } from './context.ts'
import { LOOP, marking } from './markers.ts'
import { migrate, needsMigration } from './migration.ts'
import { partitionOf } from './partition-core.ts'
import type { Requests } from './requests.ts'
import type { Term } from './term.ts'
import type { Terms } from './terms.ts'

export interface PartitionedStateInit {
  context: PartitionContext
  terms: Terms
  requests: Requests
}

/** Replicates the state of one activation of an actor in a partition. */
export class PartitionedState implements Durable {
  readonly #init: PartitionedStateInit
  readonly #name: string
  #runs: boolean | undefined
  #opened: { term: Term; owner: Owner } | undefined
  #onLost: ((error: Error) => void) | undefined
  #closed = false

  /** @param runs - whether the actor has a run loop; undefined leaves that as it is stored */
  constructor(init: PartitionedStateInit, name: string, runs: boolean | undefined) {
    this.#init = init
    this.#name = name
    this.#runs = runs
  }

  get epoch(): number {
    return this.#opened?.owner.epoch ?? 0
  }

  async open(): Promise<PersistentState | undefined> {
    const name = this.#name
    checkName(name)
    try {
      return await this.#open()
    } catch (error) {
      // No turn has run, so the calls can go to the partition's next owner.
      if (error instanceof FencedError) throw new Moved(error.message)
      if (!(error instanceof NoQuorumError)) throw error
      throw new NoQuorumError(error.message.replace(`mesh recover ${partitionOf(name)}`, () => `mesh recover ${name}`))
    }
  }

  commit(patch: Patch | undefined): Promise<void> {
    return this.#opened!.owner.commit(patch)
  }

  onLost(callback: (error: Error) => void): void {
    this.#onLost = callback
  }

  close(erased: boolean, failed = false): void {
    if (this.#closed) return
    this.#closed = true
    if (this.#opened === undefined) return
    const { term, owner } = this.#opened
    const name = this.#name
    owner.close(false)
    if (this.#runs !== true) return
    if (erased) {
      term
        .visit(name, (visitor, state) => visitor.commit(marking(state, LOOP, false)))
        .catch(error => this.#init.context.logger.warn(`the run loop of the erased ${name} may start again: ${error.message}`))
    } else if (!failed) term.restingLoops.add(name)
  }

  async #open(): Promise<PersistentState | undefined> {
    const { context, terms, requests } = this.#init
    const name = this.#name
    const checkPlace = () => {
      const node = context.locate(name)
      if (node !== context.mesh.peer) throw new Elsewhere(node)
    }
    let term: Term
    for (;;) {
      term = await terms.acquire(partitionOf(name), checkPlace)
      const visit = term.visitTo(name)
      if (visit === undefined && term.accepting) break
      await visit
    }
    if (this.#closed) throw new UnreachableError(`the activation of ${name} on this node has ended`)
    const owner = term.own(name)
    this.#opened = { term, owner }
    let state = await owner.open()
    if (needsMigration(context, term, name, state)) state = await migrate(context, requests, name, owner, state)
    const marked = state?.fields.delete(LOOP) === true
    if (this.#runs !== undefined) term.restingLoops.delete(name)
    this.#runs ??= marked
    if (this.#runs !== marked) await owner.commit(marking(state, LOOP, this.#runs))
    if (owner.lost !== undefined) throw owner.lost
    if (this.#onLost !== undefined) owner.onLost(this.#onLost)
    return state
  }
}
