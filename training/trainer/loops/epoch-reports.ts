import { type Ledger, sampleCounts } from '../../../jobs/ledger/index.ts'

/** Reports the sample counts of an asynchronous job's epochs. An epoch is reported again only if its counts have changed. */
export class EpochReports {
  readonly #ledger: Ledger
  readonly #send: (epoch: number, committed: number, duplicated: number) => void
  readonly #reported = new Map<number, string>()
  /** Earlier epochs were reported by the run that this one resumes. */
  readonly #first: number

  constructor(ledger: Ledger, send: (epoch: number, committed: number, duplicated: number) => void) {
    this.#ledger = ledger
    this.#send = send
    this.#first = ledger.low
  }

  report(epoch: number): void {
    const { committed, duplicated } = sampleCounts(this.#ledger, epoch)
    const text = `${committed}/${duplicated}`
    if (this.#reported.get(epoch) === text) return
    this.#reported.set(epoch, text)
    this.#send(epoch, committed, duplicated)
  }

  reportAll(): void {
    for (let epoch = this.#first; epoch < this.#ledger.spec.epochs; epoch++) this.report(epoch)
  }
}
