import type { Needs } from '../definition.ts'
import type { Lease, LeaseTable } from '../placement/lease-table.ts'
import type { Activation } from './activation.ts'

/** A worker that has had no input for this long is not merely waiting for the next one to arrive. */
const SPARE_AFTER_MS = 1000

interface Holder {
  name: string
  activation: Activation
  lease: Lease
}

type Filter = (worker: Activation) => boolean

/** The devices and the memory that the workers of maps hold. An idle worker keeps them only until somebody else needs them. */
export class WorkerLeases {
  /** By the worker's address. */
  readonly holders = new Map<string, Holder>()
  readonly #table: LeaseTable
  readonly #evict: (name: string) => void

  /** @param evict - ends a worker and releases its lease at once */
  constructor(table: LeaseTable, evict: (name: string) => void) {
    this.#table = table
    this.#evict = evict
  }

  /**
   * Ends idle workers, those that have been idle for longest first, unless even all of them would not free enough.
   *
   * @param device - the id of the one device that is needed
   * @returns whether the needs can be met now
   */
  reclaim(needs: Needs, mayEnd: Filter, device?: string): boolean {
    const chosen = this.#table.toRelease(
      needs,
      this.#select(worker => isIdle(worker) && mayEnd(worker)),
      device
    )
    for (const { name } of chosen ?? []) this.#evict(name)
    return chosen !== undefined
  }

  /** Whether the needs could be met once the selected workers are idle. */
  suffice(needs: Needs, selects: Filter): boolean {
    return this.#table.toRelease(needs, this.#select(selects)) !== undefined
  }

  /** Returns the workers that no map is using. */
  spare(): Holder[] {
    return this.#select(worker => isIdle(worker) && performance.now() - worker.lastUsed > SPARE_AFTER_MS)
  }

  #select(selects: Filter): Holder[] {
    return [...this.holders.values()]
      .filter(({ activation }) => selects(activation))
      .sort((a, b) => a.activation.lastUsed - b.activation.lastUsed)
  }
}

function isIdle(worker: Activation): boolean {
  return worker.active && worker.quiet
}
