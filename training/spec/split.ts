// Describes how a job splits its model over trainers. Commands import this file, so it loads nothing heavy.
import { MAX_TRAINERS } from '../../common/index.ts'
import type { Part } from './parts.ts'
import type { JobSpec } from './spec.ts'

type SplitFields = Pick<JobSpec, 'shard' | 'pipeline'>

/** These apply a step, or commit a round, as the last thing that they do to the model, so that it can wait for the other parts. */
export const SPLIT_STRATEGIES = ['allreduce', 'local-sgd', 'bmuf', 'slowmo', 'diloco']

/** Returns the kind and the number of a job's parts. It is undefined if the model is not split, or if `auto` has not been resolved yet. */
export function splitOf({ shard = 1, pipeline = 1 }: SplitFields): Omit<Part, 'index'> | undefined {
  if (pipeline > 1) return { split: 'pipeline', count: pipeline }
  return shard !== 'auto' && shard > 1 ? { split: 'shard', count: shard } : undefined
}

/** Returns how many replicas of the model these trainers hold. Samples are divided among replicas. */
export function replicasOf(spec: SplitFields, trainers: number): number {
  return Math.max(1, Math.floor(trainers / (splitOf(spec)?.count ?? 1)))
}

/** Returns the numbers of trainers that a job allows, narrowed to whole replicas. If it allows none, `min` is greater than `max`. */
export function usableTrainers(spec: SplitFields & Pick<JobSpec, 'trainers'>): JobSpec['trainers'] {
  const { trainers } = spec
  const count = splitOf(spec)?.count
  if (count === undefined) return trainers
  const range = typeof trainers === 'number' ? { min: trainers, max: trainers } : trainers
  const { min, max } = range === 'all' ? { min: 1, max: MAX_TRAINERS } : range
  return { min: Math.ceil(min / count) * count, max: Math.floor(max / count) * count }
}
