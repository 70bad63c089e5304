// Relates a job's steps to its epochs, once the size of its data is known.
import { InvalidParametersError } from '../../common/index.ts'
import { samplesOf } from '../../jobs/records.ts'
import { rateAt } from '../optimizers/index.ts'
import { type ResolvedSpec, samplesPerStep } from '../spec/spec.ts'
import { traitsOf } from '../strategies/index.ts'
import { epochsOf, type ResumePoint } from './resume-point.ts'

const FRESH_START: ResumePoint = { progress: { step: 0, epoch: 0, position: 0 } }

/**
 * Rejects a step with more samples than the dataset has. A synchronous step includes the batches of all trainers.
 *
 * @throws InvalidParametersError
 */
export function checkBatch(spec: ResolvedSpec, trainers: number, samples: number, { synchronous } = traitsOf(spec)): void {
  const together = spec.globalBatch !== undefined || synchronous
  const batch = samplesPerStep(spec, together ? trainers : 1)
  if (batch <= samples) return
  throw new InvalidParametersError(
    `a batch of ${batch}${together ? ' over all trainers' : ''} is larger than the ${samples} samples of ${spec.data}`
  )
}

/**
 * Reduces `epochs` to the number that `steps` requires. An asynchronous job counts only epochs, so its `steps` is removed. A synchronous
 * job is left unchanged if its number of trainers is not fixed or if it resumes, because its samples per step may vary.
 *
 * @param total - the samples per step, summed over all trainers
 * @param count - the samples per epoch
 * @param from - the checkpoint that the job resumes from, which may have had a different number of trainers
 */
export function withEpochs(
  spec: ResolvedSpec,
  total: number,
  count: number,
  from = FRESH_START,
  { synchronous } = traitsOf(spec)
): ResolvedSpec {
  const { steps, ...rest } = spec
  if (steps === undefined) return spec
  if (synchronous && (typeof spec.trainers !== 'number' || spec.resume !== undefined)) return spec
  const { progress, ledger } = from
  const trained = samplesOf(progress, count)
  const taken = from.taken ?? (ledger === undefined ? progress.step : trained / total)
  const samples = trained + Math.round(Math.max(0, steps - taken) * total)
  const epochs = Math.min(spec.epochs, Math.max(1, epochsOf(from).begun, Math.ceil(samples / count)))
  return synchronous ? { ...spec, epochs } : { ...rest, epochs }
}

/** Returns a warning if the learning rate reaches 0 before the job ends. The parameters are those of {@link withEpochs}. */
export function zeroLrWarning(spec: ResolvedSpec, total: number, count: number, { progress } = FRESH_START): string | undefined {
  const { schedule, epochs, steps = Number.POSITIVE_INFINITY } = spec
  if (!('maxSteps' in schedule) || rateAt(schedule, 1, schedule.maxSteps) > 0) return undefined
  const last = Math.min(steps, progress.step + Math.floor((epochs * count - samplesOf(progress, count)) / total))
  if (last <= schedule.maxSteps) return undefined
  return `the learning rate is 0 from step ${schedule.maxSteps} on, but the job has about ${last} steps; to train in all of them, pass --max-steps ${last}`
}
