import { invariant } from '../../../common/index.ts'
import { type Progress, samplesOf } from '../../../jobs/records.ts'

/** The number of samples whose gradients were applied in a finished epoch. */
export interface EpochCount {
  epoch: number
  samples: number
  /** The samples that a script has left out by ending the epoch early. */
  skipped?: number
}

/** The progress after a step or a round, and the epochs that it ends. */
export type Counted = { progress: Progress; epochs: EpochCount[] }

/**
 * Counts the samples behind the updates that a synchronous job applies.
 *
 * The counts come from the engines of the ranks and are summed together with the updates, so they do not depend on which samples were
 * assigned. They are stored in the run's {@link Progress}, which is rolled back, copied to new trainers and saved with the parameters.
 */
export class SampleCounter {
  readonly #epochSize: number
  /** The steps that were taken since the last commit. */
  #steps: { before: Progress; assigned: number; endsEpoch: boolean; skipped?: number }[] = []

  constructor(epochSize: number) {
    this.#epochSize = epochSize
  }

  /** Records a step, which is not counted before {@link commit}. Returns the progress after it. */
  step(before: Progress, after: Pick<Progress, 'step' | 'epoch' | 'position' | 'returned'>): Progress {
    const progress = { ...after, ...(before.missing !== undefined && { missing: before.missing }) }
    const assigned = samplesOf(progress, this.#epochSize) - samplesOf(before, this.#epochSize)
    this.#steps.push({ before, assigned, endsEpoch: after.epoch !== before.epoch })
    return progress
  }

  /** Ends the epoch after the latest step. Its remaining samples count as missing. Returns the epoch's count if that is known already. */
  skipRestOfEpoch(before: Progress): Counted {
    const { step, epoch, position, counted, missing = 0 } = before
    const skipped = this.#epochSize - position
    const progress = { step, epoch: epoch + 1, position: 0, counted, missing: missing + skipped }
    const uncommitted = this.#steps.at(-1)
    if (uncommitted === undefined) return { progress, epochs: [{ epoch, samples: this.#countedAt(before), skipped }] }
    uncommitted.endsEpoch = true
    uncommitted.skipped = skipped
    return { progress, epochs: [] }
  }

  /** Forgets the steps since the last commit. */
  discard(): void {
    this.#steps = []
  }

  /** Returns the samples that were assigned to the ranks in each step since the last commit. */
  assigned(): number[] {
    return this.#steps.map(step => step.assigned)
  }

  /**
   * Counts the steps since the last commit, of which there is at least one.
   *
   * @param progress - the progress after the last of these steps
   * @param samples - for each step, the samples behind its update, summed over all ranks
   * @returns the progress with the new counts, and the epochs that these steps finished
   */
  commit(progress: Progress, samples: ArrayLike<number>): Counted {
    const steps = this.#steps
    invariant(steps.length > 0 && samples.length >= steps.length, 'every committed step has a sample count')
    this.#steps = []
    const epochs: EpochCount[] = []
    let { missing = 0, ...rest } = progress
    let counted = this.#countedAt(steps[0]!.before)
    for (const [i, { before, assigned, endsEpoch, skipped }] of steps.entries()) {
      if (before.position === 0) counted = 0
      counted += samples[i]!
      missing += assigned - samples[i]!
      if (endsEpoch) epochs.push({ epoch: before.epoch, samples: counted, ...(skipped !== undefined && { skipped }) })
    }
    return { progress: { ...rest, counted, ...(missing !== 0 && { missing }) }, epochs }
  }

  /** The count is optional in a checkpoint, and a Caffe snapshot has none. The position is then the only record of it. */
  #countedAt({ counted, missing: _, ...progress }: Progress): number {
    return counted ?? samplesOf({ ...progress, epoch: 0 }, this.#epochSize)
  }
}
