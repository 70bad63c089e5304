import type { Activations, Kind } from '../activation/index.ts'
import { type Address, formatAddress } from '../address.ts'
import type { BusyWorker } from './growth.ts'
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

  /** Whether the only work in progress is that of handlers whose inputs have timed out or were cancelled. */
  get isStuck(): boolean {
    return !this.#workers.some(({ isTaken }) => isTaken) && this.#workers.some(worker => this.#isBusy(worker))
  }

  /**
   * Returns an idle worker in the process that has the fewest inputs. A warm one comes first, above all if a new one needs a lease.
   *
   * @param admits - whether the process of a worker may take an input besides those of `busy`
   */
  idleWorker(kind: Kind, admits: (worker: Worker, busy: BusyWorker[]) => boolean): Worker | undefined {
    const processes = Array.from({ length: kind.processes?.().shared ?? 1 }, () => ({ busy: [] as BusyWorker[], idle: [] as Worker[] }))
    for (const worker of this.#workers) {
      const { busy, idle } = processes[worker.slot % processes.length]!
      if (this.#isBusy(worker)) busy.push({ slot: worker.slot, isStarting: this.#activations.get(worker.name)?.active !== true })
      else idle.push(worker)
    }
    const coldCost = needsLease(kind) || this.#key.isIsolated ? this.#workers.length : 0.5
    const choices = processes.flatMap(({ busy, idle }) => {
      const warm = idle.find(worker => this.isWarm(worker, kind))
      const worker = warm ?? idle[0]
      return worker === undefined ? [] : { worker, busy, cost: busy.length + (warm === undefined ? coldCost : 0) }
    })
    choices.sort((a, b) => a.cost - b.cost || a.worker.slot - b.worker.slot)
    return choices.find(({ worker, busy }) => admits(worker, busy))?.worker
  }

  /** A handler may still be running for a map that was cancelled. */
  #isBusy({ isTaken, name }: Worker): boolean {
    return isTaken || this.#activations.get(name)?.busy === true
  }
}

export function needsLease({ definition: { needs } }: Kind): boolean {
  return needs?.devices !== undefined || needs?.memory !== undefined
}
