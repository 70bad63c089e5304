// Prepares a PyTorch model for the devices of the mesh. A model that may be too large for them is measured before anything builds it.
import { AbortedError, GradmeshError, InvalidParametersError, TooLargeError } from '../../common/index.ts'
import type { Submission } from '../../jobs/index.ts'
import { trainersOf } from '../../jobs/records.ts'
import type { ResolvedSpec } from '../spec/spec.ts'
import { splitOf } from '../spec/split.ts'
import { checkMemory, chooseShards, describeMemory, type MemoryPlan, safeParameters, shardPoolsOf, stageMemory } from './memory.ts'
import type { PrepareData, PreparedModel } from './prepare/prepare.ts'
import { strategyBytes } from './strategy-memory.ts'

type Context = PrepareData['context']

/** Reads and checks the model. With `plan.measures`, it must not check anything else. */
type Prepare = (context: Context) => Promise<PreparedModel>

/**
 * Prepares the model of a file with `build()`.
 *
 * @throws InvalidParametersError if the model cannot fit on the devices of the mesh
 */
export async function prepareToFit(spec: ResolvedSpec, context: Context, submission: Submission, prepare: Prepare): Promise<PreparedModel> {
  const { devices = [], warnings } = submission
  const split = splitOf(spec)
  if (split !== undefined) {
    const prepared = await prepare(withPlan(context, { stageMemory: stageMemory({ spec, devices }, split.count) }))
    const plan = planOf(spec, prepared, submission)
    warnings.push(...checkMemory(plan))
    return { ...prepared, summary: [...(prepared.summary ?? []), describeMemory(plan)] }
  }
  try {
    return await prepare(withPlan(context, { maxParameters: safeParameters(devices) }))
  } catch (error) {
    if (!(error instanceof TooLargeError)) throw error
  }
  const measured = await prepare(withPlan(context, { measures: true })).catch(error => {
    // Only a model that could be split can be measured. Any other is checked in the ordinary way, which also reports its errors.
    if (!(error instanceof GradmeshError) || error instanceof AbortedError) throw error
  })
  if (measured !== undefined) warnings.push(...checkMemory(planOf(spec, measured, submission)))
  return await prepare(context)
}

/**
 * Measures the model of a job with `--shard auto`.
 *
 * @returns the number of parts, the number of trainers that the job will probably start with, and a line for its summary
 */
export async function resolveShards(spec: ResolvedSpec, context: Context, submission: Submission, prepare: Prepare) {
  if (spec.scriptArgs !== undefined) {
    throw new InvalidParametersError("--shard auto cannot measure a script's model before it runs; give the number of devices")
  }
  const plan = planOf(spec, await prepare(withPlan(context, { measures: true })), submission)
  const shard = chooseShards(plan)
  const replicas = shardPoolsOf(plan.devices, shard).reduce((sum, pool) => sum + Math.floor(pool.length / shard), 0)
  const workers = Math.max(trainersOf(spec).min, Math.min(submission.workers, replicas * shard))
  return { shard, workers, summary: shard === 1 ? '--shard auto: the model is not split' : `--shard auto: the job uses --shard ${shard}` }
}

function withPlan(context: Context, fields: Partial<Context['plan']>): Context {
  return { ...context, plan: { ...context.plan!, ...fields } }
}

function planOf(spec: ResolvedSpec, { measured }: PreparedModel, { devices = [] }: Submission): MemoryPlan {
  const { sizes, optimizerFloats, isResident } = measured!
  const takesEveryStep = spec.strategy === 'allreduce' && !spec.strategyOptions['backup-workers']
  const holdsOptimizer = { cpu: takesEveryStep, gpu: takesEveryStep && isResident }
  const replicas = Math.ceil(Math.max(1, Math.min(devices.length, trainersOf(spec).max)) / (splitOf(spec)?.count ?? 1))
  const ofStrategy = (size: number) => strategyBytes(spec, { size, optimizer: size * optimizerFloats, isScript: false }, replicas)
  return { spec, sizes, optimizerFloats, holdsOptimizer, devices, strategyBytes: ofStrategy }
}
