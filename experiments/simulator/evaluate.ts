import type { Workload } from './workload.ts'

/** One evaluation of a run's model, which is the weighted average of the live replicas. */
export interface Evaluation {
  /** The virtual time in ms. */
  time: number
  /** Committed samples. */
  samples: number
  updates: number
  /** Bytes on the wire so far. */
  wire: number
  /** The averaged model's loss on the test split. */
  loss: number
  accuracy: number
  /** The consensus distance: the root mean square distance of the replicas from their average, before any merge at this step. */
  consensus: number
  /** The accuracy of the worst replica. Only the final evaluation has it. */
  worstAccuracy?: number
}

export interface WeightedReplica {
  weight: number
  parameters: Float32Array
}

export function averageOf(replicas: WeightedReplica[], size: number): Float64Array {
  const total = replicas.reduce((sum, r) => sum + r.weight, 0)
  const mean = new Float64Array(size)
  for (const { weight, parameters } of replicas) {
    const share = total > 0 ? weight / total : 1 / replicas.length
    for (let i = 0; i < size; i++) mean[i] = mean[i]! + share * parameters[i]!
  }
  return mean
}

/** Returns {@link Evaluation.consensus}. */
export function consensusOf(replicas: WeightedReplica[], { size, statistics = 0 }: Workload, mean = averageOf(replicas, size)): number {
  let squares = 0
  for (const { parameters } of replicas) {
    for (let i = 0; i < size - statistics; i++) {
      const d = parameters[i]! - mean[i]!
      squares += d * d
    }
  }
  return Math.sqrt(squares / replicas.length)
}

/** Evaluates the weighted average of the replicas and their consensus distance. With `worst`, it also evaluates each replica. */
export async function evaluateAll(
  replicas: WeightedReplica[],
  workload: Workload,
  worst: boolean
): Promise<Pick<Evaluation, 'loss' | 'accuracy' | 'consensus' | 'worstAccuracy'>> {
  const mean = averageOf(replicas, workload.size)
  const consensus = consensusOf(replicas, workload, mean)
  const score = await workload.evaluate!(Float32Array.from(mean))
  const metrics = { ...score, consensus }
  if (!worst) return metrics
  let worstAccuracy = score.accuracy
  if (metrics.consensus > 0) {
    for (const { parameters } of replicas) worstAccuracy = Math.min(worstAccuracy, (await workload.evaluate!(parameters)).accuracy)
  }
  return { ...metrics, worstAccuracy }
}
