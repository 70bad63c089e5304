import type { SavedRun } from '../../checkpoint/saved-run.ts'
import { samplesAStep } from '../../job/records.ts'
import type { JobSpec } from '../../service-types.ts'

/**
 * Steps of an asynchronous job, as one of its trainers counts them: those of the trainer that is furthest. Checkpoints go by this number and not by
 * that of their writer, so that a later one has the higher number although a slower trainer writes it.
 */
export class JobSteps {
  #furthest = 0
  #ahead = 0

  /** Steps of the trainer that is furthest, as of a moment ago. */
  get furthest(): number {
    return this.#furthest
  }

  /** The trainer that is furthest among those that live has taken so many steps. */
  heard(step: number): void {
    this.#furthest = step
  }

  /** @param own - steps of this trainer @returns a number that rises with each of them */
  count(own: number): number {
    this.#ahead = Math.max(this.#ahead, this.#furthest - own)
    return own + this.#ahead
  }
}

/**
 * How many steps of all founders together an asynchronous job has behind it, by its samples: one trainer may have taken many more than another.
 *
 * @param samples - trained in all, as of now
 * @param saved - the checkpoint that it goes on from, whose steps may have been of more trainers or fewer
 */
export function stepsTaken(
  spec: Pick<JobSpec, 'batch' | 'globalBatch' | 'accumulate'>,
  founders: number,
  samples: () => number,
  saved?: Pick<SavedRun, 'progress' | 'ledger' | 'taken'>
): () => number {
  const total = spec.globalBatch ?? samplesAStep(spec)! * founders
  const before = samples()
  // What has no ledger was synchronous: its steps were everybody's.
  const steps = saved?.taken ?? (saved !== undefined && saved.ledger === undefined ? saved.progress.step : before / total)
  return () => steps + (samples() - before) / total
}
