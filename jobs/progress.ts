// How far a job has come. Protocol cores import this file, so it must do no I/O.
import { z } from 'zod'
import { MAX_TRAINERS } from '../common/index.ts'

const count = z.int().nonnegative()

export const progressSchema = z.object({
  step: count,
  epoch: count,
  position: count,
  returned: z
    .array(z.tuple([count, count]).refine(([start, end]) => start < end))
    .max(MAX_TRAINERS)
    .optional(),
  counted: count.optional(),
  /** The samples that were assigned to ranks so far, minus those that were counted in applied updates. It is absent when the two agree. */
  missing: z.number().int().optional()
})

/**
 * The progress of a run.
 *
 * - `step` is the number of updates that were applied.
 * - The next sample is at `position` in the order of epoch `epoch`.
 * - `returned` lists ranges [start, end) before `position` that no step has counted yet, because their backup workers were too late.
 * - `counted` is the number of samples behind the gradients that were applied in the epoch of the last step, summed over the ranks. It is
 *   absent if the exchange does not provide that sum, and it does not affect where the run resumes.
 */
export type Progress = z.infer<typeof progressSchema>

/** A starting point: the progress, the job's own checkpoint that holds it (if any), and the run's initial world size (`founders`). */
export type Start = Progress & { checkpoint?: string; founders?: number }

/** The progress of a job that has not started. */
export const FRESH_START: Readonly<Progress> = { step: 0, epoch: 0, position: 0 }

/** Returns the number of samples trained so far over all epochs, where an epoch has `count` samples. */
export function samplesOf({ epoch, position, returned = [], missing = 0 }: Progress, count: number): number {
  return returned.reduce((samples, [start, end]) => samples - (end - start), epoch * count + position - missing)
}

/** Returns the progress in a checkpoint's manifest, or undefined if the manifest has no valid progress. */
export function parseProgress(manifest: unknown): Progress | undefined {
  const parsed = progressSchema.safeParse(manifest)
  return parsed.success ? parsed.data : undefined
}
