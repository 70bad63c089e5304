import { InvalidParametersError } from '../../../common/index.ts'
import { trainersOf } from '../../../jobs/records.ts'
import { codecNamed } from '../../compression/codecs.ts'
import { scriptLoopOf } from '../../engines/pytorch/own-data.ts'
import { checkStrategy } from '../../job/checks.ts'
import type { Choices } from '../../job/speed/report.ts'
import { stepUnits } from '../../job/step-units.ts'
import { type JobSpec, samplesPerStep } from '../../spec/spec.ts'
import { strategyNamed, traitsOf } from '../../strategies/index.ts'
import type { TrainingRun } from '../run/run.ts'

/** Local steps are advised only with this many averaging rounds, because replicas that hardly ever meet learn separate models. */
const MIN_ROUNDS = 20

/**
 * Returns the settings that a verdict may advise, which are those that the job's other settings allow.
 *
 * @param sharesBatch - whether the trainers' computations depend on each other, which they could not with local steps
 */
export function choicesOf({ job, dataset, sizes }: TrainingRun, trainers: number, sharesBatch: boolean): Choices {
  const { spec } = job
  const script = scriptLoopOf(dataset)
  const { synchronous, backups } = traitsOf(spec)
  const globalBatch = samplesPerStep(spec, trainers)
  const steps = Math.min(spec.steps ?? Number.POSITIVE_INFINITY, spec.epochs * Math.ceil(dataset.train.count / globalBatch))
  const allows = (change: Partial<JobSpec>) => spec.strategy === 'allreduce' && backups === 0 && isValid({ ...spec, ...change })
  const codecs = (['bf16', 'int8'] as const).flatMap(name => {
    const strategyOptions = { ...spec.strategyOptions, codec: name }
    if ('codec' in spec.strategyOptions || !allows({ strategyOptions })) return []
    return { name, bytes: (4 * codecNamed(name).words(sizes.size) * 2 * (trainers - 1)) / trainers }
  })
  const mayBalance = spec.balance || (!spec.scaleLr && allows({ balance: true, globalBatch }))
  const mayStepLocally = steps >= MIN_ROUNDS && script?.ranks === undefined && !sharesBatch && allows({ strategy: 'local-sgd' })
  const meets = strategyNamed(spec.strategy).rounds ? 'rounds' : 'steps'
  return {
    isScript: script !== undefined,
    ...(job.script?.stage && { stage: job.script.stage.number }),
    meets: synchronous && backups === 0 ? meets : 'never',
    hasGlobalBatch: spec.globalBatch !== undefined,
    minTrainers: trainersOf(spec).min,
    isTrial: spec.timingOnly === true,
    ...(mayBalance && { balance: { isOn: spec.balance === true, ...stepUnits(globalBatch, trainers, script) } }),
    values: sizes.size,
    codecs,
    ...(mayStepLocally && { maxInterval: Math.floor(steps / MIN_ROUNDS) })
  }
}

function isValid(spec: JobSpec): boolean {
  try {
    strategyNamed(spec.strategy).create(spec.strategyOptions ?? {})
    checkStrategy(spec)
    return true
  } catch (error) {
    if (error instanceof InvalidParametersError) return false
    throw error
  }
}
