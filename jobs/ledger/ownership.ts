import { rendezvousOwner } from '../../common/index.ts'
import { type Ledger, nextUncommitted } from './ledger.ts'

/**
 * The owners of the ranges for one view. A range belongs to the first trainer in rendezvous order on (job, epoch, range). Owners are
 * computed on demand and cached.
 */
export interface Ownership {
  /** The live trainers, sorted. */
  readonly view: readonly string[]
  /** For each epoch and range, 1 + the owner's index in the view, or 0 if it has not been computed. */
  readonly owners: Map<number, Uint16Array>
}

export function ownership(view: Iterable<string>): Ownership {
  return { view: [...new Set(view)].sort(), owners: new Map() }
}

/** Returns the owner of a range, or undefined if the view is empty. */
export function ownerOf({ view, owners }: Ownership, ledger: Ledger, epoch: number, range: number): string | undefined {
  let known = owners.get(epoch)
  if (known === undefined) {
    for (const old of owners.keys()) if (old < ledger.low) owners.delete(old)
    known = new Uint16Array(ledger.ranges)
    owners.set(epoch, known)
  }
  if (known[range] === 0) {
    const owner = rendezvousOwner(`${ledger.spec.job}/${epoch}/${range}`, view)
    if (owner === undefined) return undefined
    known[range] = view.indexOf(owner) + 1
  }
  return view[known[range] - 1]
}

/** Yields the uncommitted ranges of an epoch that are not in `taken`, in ascending order. */
export function* openRanges(ledger: Ledger, epoch: number, taken: ReadonlySet<number>): Generator<number> {
  for (let range = nextUncommitted(ledger, epoch, 0); range < ledger.ranges; range = nextUncommitted(ledger, epoch, range + 1)) {
    if (!taken.has(range)) yield range
  }
}
