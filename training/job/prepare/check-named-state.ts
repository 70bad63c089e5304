// Checks a checkpoint that is loaded by tensor name, because its model or that of the job is split.
import { InvalidParametersError } from '../../../common/index.ts'
import { isTiedToLayout, type NamedRange } from '../../checkpoint/named-state.ts'
import type { SavedTensors } from '../../checkpoint/part-files.ts'

const NEW_RUN = 'or start a new run with another --out'

/**
 * Returns the ranges that a checkpoint has. Only optional ones may be missing.
 *
 * @param path - the checkpoint's name in error messages
 * @throws InvalidParametersError if the checkpoint does not match the model or the optimizer
 */
export function loadableRanges(path: string, saved: SavedTensors, ranges: readonly NamedRange[]): NamedRange[] {
  return ranges.filter(range => {
    const problem = saved.problemWith(range)
    if (problem === undefined) return true
    const { name, arena, optional, whole = range } = range
    if (optional && (arena === 'state' || !saved.tensors.has(name))) return false
    if (arena !== 'optimizer') {
      throw new InvalidParametersError(
        `${path} belongs to another model: parameter ${name} ${problem} there, but the job expects [${whole.shape}]; resume with the run's model and data, ${NEW_RUN}`
      )
    }
    if (isTiedToLayout(name) || hasTiedOptimizer(saved)) {
      throw new InvalidParametersError(
        `${path} does not store its optimizer's state by tensor, so it cannot be split in another way; resume with the run's optimizer and its --shard or --pipeline, ${NEW_RUN}`
      )
    }
    throw new InvalidParametersError(`${path}: its optimizer's state ${name} ${problem}; keep the run's optimizer, ${NEW_RUN}`)
  })
}

/** Whether a checkpoint has optimizer state that only the same split can load. */
export function hasTiedOptimizer(saved: SavedTensors): boolean {
  return [...saved.tensors.keys()].some(name => name.startsWith('@optimizer') && isTiedToLayout(name))
}

/**
 * Rejects a checkpoint with state that the job would drop.
 *
 * @param ranges - the state of the whole model
 * @throws InvalidParametersError
 */
export function checkNothingIsDropped(path: string, saved: SavedTensors, ranges: readonly NamedRange[]): void {
  const wanted = new Set(ranges.map(range => range.name))
  const dropped = [...saved.tensors.keys()].find(name => name.startsWith('@optimizer/') && !wanted.has(name))
  if (dropped === undefined) return
  throw new InvalidParametersError(`${path}: the job's optimizer has no use for its state ${dropped}; keep the run's optimizer, ${NEW_RUN}`)
}

/**
 * A script's checkpoint in an earlier format may lack any tensor, so only one that is left over shows that the model has changed.
 *
 * @throws InvalidParametersError
 */
export function checkNoTensorIsDropped(path: string, saved: SavedTensors, ranges: readonly NamedRange[]): void {
  const wanted = new Set(ranges.map(range => range.name))
  const dropped = [...saved.tensors.keys()].find(name => !name.startsWith('@') && !wanted.has(name))
  if (dropped === undefined) return
  throw new InvalidParametersError(`${path} belongs to another model, which has ${dropped}; resume with the run's script, ${NEW_RUN}`)
}
