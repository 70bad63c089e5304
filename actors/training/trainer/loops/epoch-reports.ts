import { figures, type Ledger } from '../../ledger/index.ts'

/** Tells what the accounts of an asynchronous job's epochs are, each again when they have changed since. */
export class EpochAccounts {
  readonly #ledger: Ledger
  readonly #tell: (epoch: number, committed: number, duplicated: number) => void
  readonly #told = new Map<number, string>()
  /** Those before were told by the run that this one goes on from. */
  readonly #first: number

  constructor(ledger: Ledger, tell: (epoch: number, committed: number, duplicated: number) => void) {
    this.#ledger = ledger
    this.#tell = tell
    this.#first = ledger.low
  }

  tell(epoch: number): void {
    const { committed, duplicated } = figures(this.#ledger, epoch)
    const text = `${committed}/${duplicated}`
    if (this.#told.get(epoch) === text) return
    this.#told.set(epoch, text)
    this.#tell(epoch, committed, duplicated)
  }

  tellAll(): void {
    for (let epoch = this.#first; epoch < this.#ledger.spec.epochs; epoch++) this.tell(epoch)
  }
}
