import { trainersOf } from '../../../jobs/records.ts'
import { deviceExchangeConflictOf } from '../../job/device-sums.ts'
import type { JobRecord } from '../../job/records.ts'
import { needsHost } from '../../optimizers/index.ts'

/**
 * Whether an engine should choose gradient buckets. The default engine's stages take more memory and synchronizations on CUDA, and gain
 * nothing if NCCL sums the gradients or if the trainer is alone. It is opened before its first generation, so this goes by the job's record.
 *
 * @param cudaGpus - the number of the node's GPUs that run CUDA
 */
export function wantsBuckets({ spec, voters }: Pick<JobRecord, 'spec' | 'voters'>, provider: string, cudaGpus = 1): boolean {
  const { min, max } = trainersOf(spec)
  if (max === 1) return false
  if (provider !== 'cuda' || (spec.engine ?? 'onnx') !== 'onnx' || spec.exchange === 'host') return true
  if (cudaGpus > 1) return deviceExchangeConflictOf(spec) !== undefined || needsHost(spec.optimizer)
  // A job has several voters if its mesh had several nodes when it was submitted.
  return min > 1 || voters.length > 1
}
