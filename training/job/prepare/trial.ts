import { InvalidParametersError } from '../../../common/index.ts'
import type { Dataset, Split } from '../../../datasets/index.ts'
import { pickSamples } from '../../engines/accumulate.ts'
import { startFromSeed } from '../../engines/arenas.ts'
import type { Batch, Engine } from '../../engines/engine.ts'
import type { ResolvedSpec } from '../../spec/spec.ts'
import type { StrategyTraits } from '../../strategies/index.ts'
import { balancedBatchSizes, evaluationBatchSizes, trainingBatchSizes } from '../batch-sizes.ts'

/** A trial reads at most this many samples, and this many numbers, from each split. Larger batches repeat the samples. */
const MAX_SAMPLES = 64
const MAX_NUMBERS = 2 ** 20
/** An engine that inspects the samples needs several, however small the job's batches are. */
const MIN_SAMPLES = 8
/** A batch that would take longer than this is tried with fewer samples, because the submitting node may be slower than the trainers. */
const BATCH_BUDGET_MS = 500

/** The first samples of a split, and the batch sizes to try with them. */
interface TrialSplit {
  batch: Batch
  batchSizes: number[]
}

/** The batches that a model has to process before its job is accepted. This is plain data, so it can be sent to another process. */
export interface Trial {
  seed: number
  train: TrialSplit
  test: TrialSplit
  /** Further training batch sizes, which the job uses only because it balances its steps. */
  balancedSizes?: number[]
}

/** Plans one batch of each size that the job will use: the full batch, the short last batch and the evaluation batches. */
export async function planTrial(spec: ResolvedSpec, dataset: Dataset, trainers: number, strategy?: StrategyTraits): Promise<Trial> {
  const size = dataset.shape.reduce((a, b) => a * b, 1)
  const take = async (split: Split, batchSizes: number[]): Promise<TrialSplit> => {
    const count = Math.min(split.count, MAX_SAMPLES, Math.ceil(MAX_NUMBERS / size), Math.max(MIN_SAMPLES, ...batchSizes))
    return { batch: await split.load(Array.from({ length: count }, (_, id) => id)), batchSizes }
  }
  return {
    seed: spec.seed,
    train: await take(dataset.train, trainingBatchSizes(spec, trainers, dataset.train.count, strategy)),
    test: await take(dataset.test, evaluationBatchSizes(spec, dataset.test.count)),
    ...(spec.balance && { balancedSizes: balancedBatchSizes(spec, trainers) })
  }
}

/**
 * Runs the batches of a trial on the CPU with the model's initial parameters.
 *
 * @throws InvalidParametersError when the model cannot process one of them, which would happen on every trainer
 * @throws CrashedError or TooLargeError when this machine cannot run the trial, which says nothing about the trainers' machines
 */
export async function runTrial({ seed, train, test, balancedSizes = [] }: Trial, engine: Engine): Promise<void> {
  const arenas = await startFromSeed(engine, seed)
  const step = (count: number) => engine.forwardBackward({ ...pickSamples(train.batch, count), epoch: 0 })
  await trySizes(train.batchSizes, step)
  await trySizes(balancedSizes, count =>
    step(count).catch(error => {
      if (!(error instanceof InvalidParametersError)) throw error
      const advice = '--balance needs a model that accepts any batch size, so remove the flag or make the batch dimension dynamic'
      throw new InvalidParametersError(`${advice}; a batch of ${count} fails: ${error.message}`, { cause: error })
    })
  )
  await trySizes(test.batchSizes, count => engine.forward(pickSamples(test.batch, count), arenas.parameters))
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
