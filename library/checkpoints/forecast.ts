import { bytes, count } from '../../common/text/index.ts'
import type { JobStatus } from '../../node/service-types.ts'

const DAY_MS = 86_400_000
/** Checkpoints that take less than this, and less than half of the free space, are not worth a message. */
const NOTABLE_BYTES = 1e9

export interface Forecast {
  spec: Pick<JobStatus['spec'], 'epochs' | 'steps' | 'keepCheckpoints' | 'checkpointEvery' | 'checkpointInterval' | 'ownResults'>
  /** The number of samples in an epoch. */
  epochSize: number
  /** The job's first checkpoint. `position` counts the samples of its epoch. */
  first: { step: number; epoch: number; position: number; bytes: number }
  freeBytes: number | undefined
}

/** Says how much space the remaining checkpoints of a job will take in its run folder, if that is much. */
export function describeForecast({ spec, epochSize, first, freeBytes }: Forecast): string | undefined {
  if (spec.keepCheckpoints !== undefined) return undefined
  const stepsPerEpoch = first.step / (first.epoch + first.position / epochSize)
  const stepsLeft = Math.min(spec.steps ?? Number.POSITIVE_INFINITY, spec.epochs * stepsPerEpoch) - first.step
  const regular = Math.ceil(stepsLeft / (spec.checkpointEvery ?? (spec.ownResults ? Number.POSITIVE_INFINITY : stepsPerEpoch)) - 1e-9)
  const perDay = DAY_MS / (spec.checkpointInterval ?? Number.POSITIVE_INFINITY)
  const isNotable = (n: number): boolean =>
    Number.isFinite(n) && n > 1 && n * first.bytes >= Math.min(NOTABLE_BYTES, (freeBytes ?? Number.POSITIVE_INFINITY) / 2)
  const amounts: string[] = []
  if (isNotable(regular)) amounts.push(`about ${bytes(regular * first.bytes)} for ${count(regular)} more`)
  if (isNotable(Math.min(perDay, stepsLeft))) amounts.push(`up to ${bytes(perDay * first.bytes)} a day for --checkpoint-interval`)
  if (amounts.length === 0) return undefined
  const free = freeBytes === undefined ? '' : ` (${bytes(freeBytes)} are free)`
  const need = `the run folder needs ${amounts.join(', and ')}${free}`
  return `a checkpoint takes ${bytes(first.bytes)}, so ${need}; --keep-checkpoints limits their number`
}
