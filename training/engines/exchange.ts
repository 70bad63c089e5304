import type { TrainingStage } from '../../models/index.ts'
import type { StepOptions } from './engine.ts'

type Exchange = NonNullable<TrainingStage['exchange']>

/** Replaces this rank's vector with that of all ranks, in place. Without `allreduce` there is one rank, and the vector stays as it is. */
export async function exchange(kind: Exchange['kind'], values: Float32Array, allreduce: StepOptions['allreduce']): Promise<void> {
  if (allreduce === undefined) return
  if (kind === 'sum') return await allreduce(values)
  // The ranks add up Σx, Σx² and n. The variance is a small difference of those sums if the mean is large, so they need float64.
  const channels = (values.length - 1) / 2
  const sums = new Float64Array(values.length)
  const count = values[2 * channels]
  for (let c = 0; c < channels; c++) {
    sums[c] = count * values[c]
    sums[channels + c] = count * (values[channels + c] + values[c] ** 2)
  }
  sums[2 * channels] = count
  await allreduce(sums)
  const total = sums[2 * channels]
  for (let c = 0; c < channels; c++) {
    const mean = sums[c] / total
    values[c] = mean
    values[channels + c] = Math.max(0, sums[channels + c] / total - mean ** 2)
  }
  values[2 * channels] = total
}
