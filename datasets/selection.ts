import { hash32, InvalidParametersError } from '../common/index.ts'
import type { UriOptions } from './options.ts'

/** The records of a source that belong to a split: those in `ids`, or with `except`, all others. The ids are in ascending order. */
export interface Selection {
  count: number
  ids: Uint32Array
  except: boolean
}

/** How the test split is taken from the training samples: one in `every`, or a fraction of them. */
export type HoldOut = { every: number } | { fraction: number }

export function selectAll(count: number): Selection {
  return { count, ids: new Uint32Array(0), except: true }
}

/** Returns the source's id of the selection's `index`th record. */
export function sourceId({ ids, except }: Selection, index: number): number {
  return except ? index + firstWhere(ids.length, k => ids[k]! - k > index) : ids[index]!
}

/** Returns the number of selected records whose id in the source is less than `id`. */
export function selectedBefore({ ids, except }: Selection, id: number): number {
  const listed = firstWhere(ids.length, k => ids[k]! >= id)
  return except ? id - listed : listed
}

/** Returns a selection without the records that have the given ids in the source. */
export function without(selection: Selection, sourceIds: Iterable<number>): Selection {
  const removed = new Set([...sourceIds].filter(id => selectedBefore(selection, id + 1) > selectedBefore(selection, id)))
  if (removed.size === 0) return selection
  const { count, ids, except } = selection
  const rest = except ? Uint32Array.from([...ids, ...removed]).sort() : ids.filter(id => !removed.has(id))
  return { count: count - removed.size, ids: rest, except }
}

/** Reads the options `validation` and `test-fraction`. */
export function holdOutOption(options: UriOptions): HoldOut | undefined {
  const every = options.integer('validation', 2, 1000)
  const fraction = options.number('test-fraction', 0, 0.99)
  if (every !== undefined && fraction !== undefined)
    throw new InvalidParametersError('give either validation= or --test-fraction, not both')
  return every !== undefined ? { every } : fraction !== undefined ? { fraction } : undefined
}

/**
 * Divides `count` training samples into a training and a test split. One test sample is taken from each of equal stretches, at a
 * pseudo-random position, because files are often sorted by class or cycle through the classes. The job's seed has no influence.
 *
 * @param name - names the dataset in the error
 * @throws InvalidParametersError if one of the splits would be empty, unless the fraction is 0
 */
export function holdOut(count: number, rule: HoldOut, name: string): { train: Selection; test: Selection } {
  const byRatio = 'every' in rule
  const held = byRatio ? Math.floor(count / rule.every) : Math.round(count * rule.fraction)
  if (held === count || (held === 0 && (byRatio || rule.fraction > 0))) {
    const advice = byRatio
      ? `validation=${rule.every} would hold out none; use a lower number`
      : `a test fraction of ${rule.fraction} would leave one split empty; choose another fraction`
    throw new InvalidParametersError(`${name} has only ${count} training samples, so ${advice}`)
  }
  const start = (stretch: number) => (byRatio ? stretch * rule.every : Math.floor((stretch * count) / held))
  const ids = Uint32Array.from({ length: held }, (_, i) => start(i) + (hash32(String(i)) % (start(i + 1) - start(i))))
  return { train: { count: count - held, ids, except: true }, test: { count: held, ids, except: false } }
}

/** Returns the first index below `length` that satisfies a condition which stays true from there on, or `length` if there is none. */
export function firstWhere(length: number, condition: (index: number) => boolean): number {
  let [low, high] = [0, length]
  while (low < high) {
    const middle = (low + high) >>> 1
    if (condition(middle)) high = middle
    else low = middle + 1
  }
  return low
}
