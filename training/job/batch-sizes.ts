import { loopOf } from '../spec/loop-owner.ts'
import { type BatchSize, type ResolvedSpec, rangeSizeOf, samplesPerStep, samplesPerTrainer } from '../spec/spec.ts'
import { type StrategyTraits, traitsOf } from '../strategies/index.ts'

/** A trainer gets at least this many samples, so that its speed stays known and batch normalization has a variance to work with. */
export const MIN_SHARE = 2
/** The largest evaluation batch. A larger one would delay the training step that waits behind it. */
const MAX_EVALUATION_BATCH = 256
/** An evaluation batch holds at most this many training batches, so that a large model does not run out of memory. */
const TRAINING_BATCHES_PER_EVALUATION_BATCH = 4

/** The number of samples that a trainer evaluates at once. */
export function evaluationBatchSize(spec: ResolvedSpec): number {
  const batch = spec.globalBatch ?? spec.batch
  return Math.min(MAX_EVALUATION_BATCH, TRAINING_BATCHES_PER_EVALUATION_BATCH * (spec.maxBatch ?? batch))
}

/** The most samples that a trainer of a balanced job computes at once. By default, it needs no more memory than with an even split. */
export function microBatchLimit(spec: BatchSize & Pick<ResolvedSpec, 'maxBatch' | 'scriptArgs'>, trainers: number): number {
  const { maxBatch, accumulate } = spec
  // A script sets its own limit, and `job.all_gather` needs a whole share at once.
  if (loopOf(spec).cutsBatches && accumulate === 1) return samplesPerStep(spec, trainers)
  if (maxBatch !== undefined && accumulate === 1) return maxBatch
  return Math.min(maxBatch ?? Number.POSITIVE_INFINITY, Math.ceil(samplesPerStep(spec, trainers) / (trainers * accumulate)))
}

/** Some of the batch sizes that only an unequal split produces: the largest, its neighbour and the smallest. */
export function balancedBatchSizes(spec: ResolvedSpec, trainers: number): number[] {
  const largest = Math.min(microBatchLimit(spec, trainers), samplesPerStep(spec, trainers))
  return [...new Set([largest, largest - 1, MIN_SHARE])].filter(size => size >= MIN_SHARE && size <= largest)
}

/** The distinct sizes of the batches that evaluate a test set of `count` samples. */
export function evaluationBatchSizes(spec: ResolvedSpec, count: number): number[] {
  return chunkSizes(Math.min(count, spec.evaluateSamples ?? count), evaluationBatchSize(spec))
}

/** The distinct sizes of the batches that reach the model when `trainers` trainers train on `count` samples, the full batch first. */
export function trainingBatchSizes(spec: ResolvedSpec, trainers: number, count: number, strategy = traitsOf(spec)): number[] {
  const steps = possibleStepSizes(spec, trainers, count, strategy)
  const piecesOf = (samples: number): number => (spec.balance ? Math.ceil(samples / microBatchLimit(spec, trainers)) : spec.accumulate)
  return [...new Set(steps.flatMap(samples => shareSizes(samples, piecesOf(samples))))]
}

/** The distinct numbers of samples that one trainer has in a step. */
function possibleStepSizes(spec: ResolvedSpec, trainers: number, count: number, strategy: StrategyTraits): number[] {
  const own = samplesPerTrainer(spec, trainers)
  const partsOf = (range: number) => (spec.globalBatch === undefined ? chunkSizes(range, own) : shareSizes(range, Math.ceil(range / own)))
  if (!strategy.synchronous) return chunkSizes(count, rangeSizeOf(spec)).flatMap(partsOf)
  const total = samplesPerStep(spec, trainers)
  // A job that ends within its first epoch never reaches the short last batch.
  const reached = spec.resume === undefined ? Math.min(count, (spec.steps ?? count) * total) : count
  if (strategy.backups > 0) return chunkSizes(reached, own)
  return chunkSizes(reached, total).flatMap(step => shareSizes(step, trainers))
}

/** The distinct sizes that result from cutting `count` samples into chunks of `size`. */
function chunkSizes(count: number, size: number): number[] {
  return [count >= size ? size : 0, count % size].filter(samples => samples > 0)
}

/** The sizes that result from sharing `count` samples evenly among `parts`. */
function shareSizes(count: number, parts: number): number[] {
  return [Math.ceil(count / parts), Math.floor(count / parts)].filter(samples => samples > 0)
}
