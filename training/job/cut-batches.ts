// Keeps the result of a model without a script when its batches are cut for several trainers.
import { InvalidParametersError } from '../../common/index.ts'
import type { Submission } from '../../jobs/index.ts'
import { trainersOf } from '../../jobs/records.ts'
import type { EngineReport } from '../engines/engine.ts'
import type { ResolvedSpec } from '../spec/spec.ts'
import { splitOf } from '../spec/split.ts'
import { batchNormConflictOf } from './checks.ts'

/** With the statistics of fewer samples, ResNet-50 has a higher error on ImageNet (Wu and He, "Group Normalization", 2018). */
const FEWEST_NORMALIZED_SAMPLES = 16

/** @throws InvalidParametersError if the job may cut its batches, and the engine has found that this changes the result */
export function checkDifferences(spec: ResolvedSpec, [difference]: string[], { isEmbedded, workers }: Submission): void {
  const isCut = (isEmbedded ? workers : trainersOf(spec).max) > 1 || (spec.accumulate ?? 1) > 1
  if (difference === undefined || !isCut || spec.acceptDifferences) return
  throw new InvalidParametersError(`${difference}; to accept another result than a plain loop's, pass --accept-differences`)
}

/** Turns on `syncBatchNorm` if the model's layers ask for it, or if a global batch leaves each trainer too few samples. */
export function synchronizeBatchNorm(
  spec: ResolvedSpec,
  kind: EngineReport['batchNorm'],
  { workers, warnings, details }: Submission
): void {
  const samples = (spec.globalBatch ?? Infinity) / workers / (spec.accumulate ?? 1)
  if (spec.syncBatchNorm || (kind === 'plain' && (workers === 1 || samples >= FEWEST_NORMALIZED_SAMPLES))) return
  if (batchNormConflictOf(spec) !== undefined || splitOf(spec) !== undefined) {
    if (kind === 'synchronized') warnings.push("the module's SyncBatchNorm layers use each trainer's own batch in this kind of job")
    return
  }
  spec.syncBatchNorm = true
  details['model'] = [...((details['model'] as string[] | undefined) ?? []), 'batch normalization: synchronized among the trainers']
}
