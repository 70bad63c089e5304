import { InvalidParametersError } from '../common/index.ts'

/** The position of a synchronous step in its epoch, and the rank whose samples are requested. */
export interface StepQuery {
  /** The number of samples in the epoch. */
  count: number
  /** The first position in the epoch's order that no committed step has used, from 0 to `count`. */
  position: number
  /** The world size: the number of ranks in the generation. */
  world: number
  /** 0 … world − 1 */
  rank: number
  /** The batch size per rank. It is ignored if `globalBatch` is set. */
  batch: number
  /** The total batch size across all ranks, independent of the world size. */
  globalBatch?: number
}

/** A half-open range of positions in an epoch's order. */
export interface Positions {
  start: number
  end: number
}

/** One rank's slice of a step. All ranks together use `total` positions, so the next step starts at `position + total`. */
export interface StepSlice extends Positions {
  total: number
}

/**
 * Returns the positions that `rank` trains on in the next synchronous step. In rank order, the slices cover exactly the positions that a
 * single trainer with the whole batch would use. Slice sizes differ by at most one, with the larger slices first. The last step of an epoch
 * divides the remaining samples in the same way, so no sample is dropped and a slice may be empty (`start === end`).
 *
 * size_r = ⌊total / world⌋ + (r < total mod world), total = min(globalBatch or world · batch, count − position)
 *
 * @throws InvalidParametersError if an argument is not an integer or is out of range
 */
export function stepSlice({ count, position, world, rank, batch, globalBatch }: StepQuery): StepSlice {
  checkInteger('count', count, 0, Number.MAX_SAFE_INTEGER)
  checkInteger('position', position, 0, count)
  checkInteger('world', world, 1, Number.MAX_SAFE_INTEGER)
  checkInteger('rank', rank, 0, world - 1)
  if (globalBatch === undefined) checkInteger('batch', batch, 1, Number.MAX_SAFE_INTEGER)
  else checkInteger('globalBatch', globalBatch, 1, Number.MAX_SAFE_INTEGER)
  const total = Math.min(globalBatch ?? world * batch, count - position)
  const larger = total % world
  const size = (total - larger) / world
  const start = position + rank * size + Math.min(rank, larger)
  return { start, end: start + size + (rank < larger ? 1 : 0), total }
}

/** Returns the number of steps in an epoch of `count` samples with `total` samples per step, including a final partial step. */
export function stepsPerEpoch(count: number, total: number): number {
  checkInteger('count', count, 0, Number.MAX_SAFE_INTEGER)
  checkInteger('total', total, 1, Number.MAX_SAFE_INTEGER)
  return Math.ceil(count / total)
}

function checkInteger(name: string, value: number, min: number, max: number): void {
  if (Number.isSafeInteger(value) && value >= min && value <= max) return
  throw new InvalidParametersError(`${name} must be an integer from ${min} to ${max}, not ${value}`)
}
