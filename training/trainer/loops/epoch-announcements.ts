import type { SessionInit } from '../session/session.ts'
import type { EpochCount } from './sample-counter.ts'

/** With short epochs, the reports of several can be lost together with the node that had to store them. */
const REMEMBERED_EPOCHS = 32

/** Reports the finished epochs of a synchronous job. One trainer reports each, and every rank remembers it in case that trainer fails. */
export class EpochAnnouncements {
  readonly #init: SessionInit
  #recent: (EpochCount & { by: string })[] = []

  constructor(init: SessionInit) {
    this.#init = init
  }

  /** Reports the epochs if this trainer is `by`. */
  announce(epochs: EpochCount[], by: string): void {
    const { run, reporter, peers } = this.#init
    this.#recent = [...this.#recent, ...epochs.map(count => ({ ...count, by }))].slice(-REMEMBERED_EPOCHS)
    if (by !== peers.self) return
    const { count } = run.dataset.train
    for (const { epoch, samples, skipped = 0 } of epochs) {
      reporter.epoch(epoch, Math.min(samples, count), Math.max(0, samples - count))
      if (samples + skipped !== count) reporter.warn(`epoch ${epoch + 1} applied ${samples} samples, but the training set has ${count}`)
    }
  }

  /** Has the first of `survivors` repeat the reports that were due from other trainers. Users see each event only once. */
  repeatLost(survivors: readonly string[]): void {
    const lost = this.#recent.filter(({ by }) => !survivors.includes(by))
    this.#recent = this.#recent.filter(({ by }) => survivors.includes(by))
    this.announce(lost, survivors[0]!)
  }
}
