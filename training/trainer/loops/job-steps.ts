import type { SavedRun } from '../../checkpoint/saved-run.ts'
import { type BatchSize, samplesPerStep } from '../../spec/spec.ts'

/**
 * Estimates the step number of an asynchronous job, which is that of its furthest trainer. Checkpoints use this number instead of their
 * writer's own, so that a later checkpoint has a higher number even if a slower trainer writes it.
 */
export class JobSteps {
  #furthest = 0
  #ahead = 0

  /** The step of the furthest live trainer, as last reported by the coordinator. */
  get furthest(): number {
    return this.#furthest
  }

  setFurthest(step: number): void {
    this.#furthest = step
  }

  /** Returns the job's step number, given this trainer's own. It rises with every step of this trainer. */
  count(own: number): number {
    this.#ahead = Math.max(this.#ahead, this.#furthest - own)
    return own + this.#ahead
  }
}

/**
 * Returns a function that expresses an asynchronous job's progress in steps of all initial members together. It is computed from the
 * samples, because one trainer may have taken many more steps than another.
 *
 * @param samples - returns the samples that the whole job has trained on so far
 * @param saved - the checkpoint that the job resumes from, which may have had a different number of trainers
 */
export function stepsTaken(
  spec: BatchSize,
  initialWorldSize: number,
  samples: () => number,
  saved?: Pick<SavedRun, 'progress' | 'ledger' | 'taken'>
): () => number {
  const total = samplesPerStep(spec, initialWorldSize)
  const before = samples()
  // A checkpoint without a ledger comes from a synchronous job, in which all trainers took every step together.
  const steps = saved?.taken ?? (saved !== undefined && saved.ledger === undefined ? saved.progress.step : before / total)
  return () => steps + (samples() - before) / total
}
