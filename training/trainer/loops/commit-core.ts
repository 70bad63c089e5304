/*
 * The commit rule of a model that is split into parts, without I/O. docs/internals/replicas.md explains it.
 *
 * The parts sum their gradients in separate groups, so one part can have its sum while another never gets it. A trainer therefore only
 * prepares a step, tells all others, and applies the step when all have prepared it. If the generation ends in between, the trainer
 * reports both states, and the next generation's record says which of them counts.
 */
import { replicaMembers } from '../../../jobs/records.ts'
import type { PreparedStep } from '../run/prepared-step.ts'
import { type Generation, type ReplicaState, settleAt } from './generations-core.ts'

/** Decides when one trainer may apply the steps of one generation. */
export class CommitRule {
  readonly #generation: Generation
  readonly #state: ReplicaState
  /** The last step that each trainer is known to have prepared. */
  readonly #prepared: Map<string, number>

  constructor(generation: Generation, state: ReplicaState) {
    this.#generation = generation
    this.#state = state
    this.#prepared = new Map(replicaMembers(generation.whole).map(({ trainer }) => [trainer, -1]))
  }

  /** Records that this trainer can apply a step without any other. Tell the others only after this call. */
  prepare(step: Omit<PreparedStep, 'origin'>): void {
    const { signal, record, self } = this.#generation
    signal.throwIfAborted()
    this.#state.prepared = { ...step, origin: record.generation }
    this.heard(self, step.after.step)
  }

  /** Records that a trainer has prepared `step`. */
  heard(trainer: string, step: number): void {
    const known = this.#prepared.get(trainer)
    if (known !== undefined) this.#prepared.set(trainer, Math.max(known, step))
  }

  /** Applies the prepared step if all trainers have prepared it and the generation has not ended. Returns whether it did. */
  tryCommit(): boolean {
    const step = this.#state.prepared?.after.step
    if (step === undefined || this.#generation.signal.aborted) return false
    return [...this.#prepared.values()].every(prepared => prepared >= step) && settleAt(this.#state, step)
  }
}
