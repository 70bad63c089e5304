/** Checks `--precision` against a trainer's device. See docs/train/precision.md. */
import { InvalidParametersError } from '../../common/index.ts'
import type { JobSpec } from '../spec/index.ts'

/**
 * Checks that the ONNX engine can train in a job's precision on an execution provider.
 *
 * @returns the warnings for the job's log
 * @throws InvalidParametersError if the provider has no kernels for the precision
 */
export function checkPrecision({ precision }: Pick<JobSpec, 'precision'>, provider: string): string[] {
  if (precision === 'bf16' && provider !== 'cuda') {
    const [where, fix] = provider === 'cpu' ? ['CPUs', 'add --where device=gpu, or remove the flag'] : ['WebGPU', 'use --precision fp16']
    throw new InvalidParametersError(`--precision bf16 needs a GPU with CUDA, as ONNX Runtime has no bfloat16 kernels for ${where}; ${fix}`)
  }
  if (precision !== 'fp16' || provider !== 'cpu') return []
  return ['this trainer runs on a CPU and computes in float32, because --precision fp16 applies only to GPUs']
}
