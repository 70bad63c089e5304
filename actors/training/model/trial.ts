import { InvalidParametersError } from '../../../common/index.ts'
import type { Dataset, Split } from '../../../datasets/index.ts'
import { initialise, type TrainingGraph } from '../../../models/index.ts'
import { type Batch, createEngine } from '../engines/engine.ts'
import type { JobSpec } from '../service-types.ts'
import { createArenas, sharedFloats } from '../trainer/arenas.ts'
import { evaluationBatchSizes, trainingBatchSizes } from '../trainer/batches.ts'
import { labelsFor } from './labels.ts'
import type { ModelContext } from './source.ts'

/** A trial reads at most this many samples, and this many numbers, from each split. Larger batches repeat the samples. */
const MAX_SAMPLES = 64
const MAX_NUMBERS = 2 ** 20
/** A batch that would take longer than this is tried with fewer samples, because the submitting node may be slower than the trainers. */
const BATCH_BUDGET_MS = 500

/** The first samples of a split, as `Split.read` writes them, and the batch sizes to try with them. */
interface TrialSplit {
  data: Float32Array
  labels: Int32Array
  count: number
  batchSizes: number[]
}

/** The batches that a model has to process before its job is accepted. This is plain data, so it can be sent to another process. */
export interface Trial {
  seed: number
  train: TrialSplit
  test: TrialSplit
}

/** Plans one batch of each size that the job will use: the full batch, the short last batch and the evaluation batches. */
export function planTrial(spec: JobSpec, dataset: Dataset, trainers: number): Trial {
  const size = dataset.shape.reduce((a, b) => a * b, 1)
  const take = (split: Split, batchSizes: number[]): TrialSplit => {
    const count = Math.min(split.count, MAX_SAMPLES, Math.ceil(MAX_NUMBERS / size), Math.max(0, ...batchSizes))
    const data = new Float32Array(count * size)
    const labels = new Int32Array(count * (dataset.positions ?? 1))
    split.read(
      Array.from({ length: count }, (_, id) => id),
      data,
      labels
    )
    return { data, labels, count, batchSizes }
  }
  return {
    seed: spec.seed,
    train: take(dataset.train, trainingBatchSizes(spec, trainers, dataset.train.count)),
    test: take(dataset.test, evaluationBatchSizes(spec, dataset.test.count))
  }
}

/**
 * Runs the batches of a trial on the CPU with the model's initial parameters.
 *
 * @throws InvalidParametersError when the model cannot process one of them, which would happen on every trainer
 * @throws CrashedError or TooLargeError when this machine cannot run the trial, which says nothing about the trainers' machines
 */
export async function runTrial(trial: Trial, training: TrainingGraph, data: ModelContext['data']): Promise<void> {
  const { layout, state } = training
  const { parameters, gradients } = createArenas({ parameters: layout.total, statistics: state.total, optimizer: 0 })
  initialise(layout, trial.seed, parameters)
  initialise(state, trial.seed, parameters.subarray(layout.total))
  const evaluated = sharedFloats(parameters.length)
  evaluated.set(parameters)
  const labels = labelsFor(training.inputs.labels, data)
  const batchOf = (split: TrialSplit, count: number): Batch => {
    const batch = {
      data: repeated(split.data, new Float32Array((count * split.data.length) / split.count)),
      labels: labels.allocate(count),
      count
    }
    labels.write(repeated(split.labels, new Int32Array((count * split.labels.length) / split.count)), batch.labels)
    return training.inputs.samples === undefined ? batch : { ...batch, samples: new Int32Array(count) }
  }
  const engine = await createEngine({ graph: training, provider: 'cpu', threads: 1, parameters, gradients })
  try {
    await trySizes(trial.train.batchSizes, count => engine.forwardBackward(batchOf(trial.train, count)))
    await trySizes(trial.test.batchSizes, count => engine.forward(batchOf(trial.test, count), evaluated))
  } finally {
    await engine.close()
  }
}

/** Runs a batch of each size. A smaller batch stands in for a slow one, but only a size that the job really uses can fail the trial. */
async function trySizes(sizes: number[], run: (count: number) => Promise<{ computeMs: number }>): Promise<void> {
  const timeOf = async (count: number): Promise<number | undefined> => {
    try {
      return (await run(count)).computeMs
    } catch (error) {
      if (error instanceof InvalidParametersError) return undefined
      throw error
    }
  }
  if (sizes.length === 0) return
  const sampleMs = await timeOf(1)
  const affordable = sampleMs === undefined ? Number.POSITIVE_INFINITY : Math.max(2, Math.floor(BATCH_BUDGET_MS / sampleMs))
  const skipsLarge = sizes.some(size => size > affordable) && (await timeOf(affordable)) !== undefined
  for (const size of sizes) if (size <= affordable || !skipsLarge) await run(size)
}

function repeated<T extends Float32Array | Int32Array>(values: Float32Array | Int32Array, into: T): T {
  for (let at = 0; at < into.length; at += values.length) into.set(values.subarray(0, into.length - at), at)
  return into
}
