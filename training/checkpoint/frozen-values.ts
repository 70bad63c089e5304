/** A checkpoint has no frozen parameters, because the model's code provides them. Its manifest says how to recognize them. */
import { InvalidParametersError } from '../../common/index.ts'

/**
 * For each frozen parameter, or for a pattern that matches several: the norm and some projections of the values, separated by spaces.
 * python/gradmesh_engine/model/frozen.py computes them.
 */
export type FrozenValues = Record<string, string>

/** As a share of the norm. It allows for random values that differ in their last bits between kinds of CPUs, also in bfloat16. */
const TOLERANCE = 2e-4

/** What a checkpoint or a job says about its frozen parameters. */
export interface FrozenState {
  /** A stored checkpoint may have none. */
  frozenValues?: FrozenValues | undefined
  seed?: number | undefined
}

export function isFrozenValues(value: unknown): value is FrozenValues {
  return typeof value === 'object' && value !== null && Object.values(value).every(numbers => typeof numbers === 'string')
}

/**
 * Checks that a job has the frozen parameters with which a checkpoint was trained.
 *
 * @param path - the checkpoint's name in messages
 * @param stored - the checkpoint's tensors, which replace the job's values
 * @returns a warning if the checkpoint cannot tell, and the values may have changed
 * @throws InvalidParametersError
 */
export function checkFrozenValues(path: string, saved: FrozenState, job: FrozenState, stored: { has(name: string): boolean }): string[] {
  const frozen = Object.entries(job.frozenValues ?? {}).filter(([name]) => !stored.has(name))
  const hasOtherSeed = saved.seed !== undefined && job.seed !== undefined && saved.seed !== job.seed
  if (saved.frozenValues === undefined) {
    if (frozen.length === 0 || !hasOtherSeed) return []
    return [`${path} does not say which values its frozen parameters had; if any are random, resume with --seed ${saved.seed}`]
  }
  const before = new Map(Object.entries(saved.frozenValues))
  const changed = frozen.filter(([name, numbers]) => differ(before.get(name) ?? numbers, numbers)).map(([name]) => name)
  if (changed.length === 0) return []
  const which = changed.length === 1 ? `parameter '${changed[0]}'` : `parameters '${changed[0]}' and ${changed.length - 1} more`
  const remedy = hasOtherSeed ? `resume with --seed ${saved.seed}` : "resume with the run's code and its initial or pretrained weights"
  throw new InvalidParametersError(
    `${path} was trained with other values of the frozen ${which}, so its weights would not fit; ${remedy}, or start a new run with another --out`
  )
}

function differ(first: string, second: string): boolean {
  const [a, b] = [first.split(' ').map(Number), second.split(' ').map(Number)]
  return a.some((value, index) => Math.abs(value - b[index]!) > TOLERANCE * a[0]!)
}
