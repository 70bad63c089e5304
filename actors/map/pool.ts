import type { Activations, Kind } from '../activation/index.ts'
import { type Address, formatAddress } from '../address.ts'
import { type WorkerKey, workerKey } from './keys.ts'

export interface Worker {
  address: Address
  name: string
  slot: number
  /** Whether it has an input from the queue. */
  isTaken: boolean
}

/** The workers of one type on this node, whether they are active or not. */
export class Pool {
  readonly #activations: Activations
  readonly #actor: string
  readonly #key: WorkerKey
  readonly #workers: Worker[] = []

  constructor(activations: Activations, actor: string, key: WorkerKey) {
    this.#activations = activations
    this.#actor = actor
    this.#key = key
  }

  growTo(size: number): void {
    for (let slot = this.#workers.length; slot < size; slot++) {
      const address = { actor: this.#actor, key: workerKey({ ...this.#key, slot }) }
      this.#workers.push({ address, name: formatAddress(address), slot, isTaken: false })
    }
  }

  /** Whether a worker is active with the code of this kind. */
  isWarm({ name }: Worker, { version }: Kind): boolean {
    const active = this.#activations.kindOf(name)
    return active !== undefined && active.version === version
  }

  /** Returns an idle worker in the process that has the fewest inputs. A warm one comes first, above all if a new one needs a lease. */
  idleWorker(kind: Kind): Worker | undefined {
    const loads = new Array<number>(kind.processes?.().shared ?? 1).fill(0)
    const idle: Worker[] = []
    for (const worker of this.#workers) {
      // A handler may still be running for a map that was cancelled.
      if (worker.isTaken || this.#activations.get(worker.name)?.busy) loads[worker.slot % loads.length]!++
      else idle.push(worker)
    }
    const coldCost = needsLease(kind) || this.#key.isIsolated ? this.#workers.length : 0.5
    const costs = idle.map(worker => loads[worker.slot % loads.length]! + (this.isWarm(worker, kind) ? 0 : coldCost))
    return idle[costs.indexOf(Math.min(...costs))]
  }
}

export function needsLease({ definition: { needs } }: Kind): boolean {
  return needs?.devices !== undefined || needs?.memory !== undefined
}
