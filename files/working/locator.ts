import type { SnapshotStore } from './snapshot-writer.ts'

/** Asks the node for snapshots. That waits long for one which nobody offers, unless it is told that the snapshot may be lost. */
export class Locator {
  readonly #store: SnapshotStore
  /** Each function repeats a request in progress, if its snapshot may be lost. */
  readonly #pending = new Set<() => void>()
  #lostUpTo = ''

  constructor(store: SnapshotStore) {
    this.#store = store
  }

  /** @see SnapshotStore.locateSnapshot */
  locate(...[id, options]: Parameters<SnapshotStore['locateSnapshot']>): Promise<string[]> {
    const { promise, resolve, reject } = Promise.withResolvers<string[]>()
    const mayBeLost = () => id !== undefined && id <= this.#lostUpTo
    const ask = () => this.#store.locateSnapshot(id, mayBeLost() ? { ...options, mayBeLost: true } : options).then(resolve, reject)
    const repeat = () => mayBeLost() && ask()
    void ask()
    this.#pending.add(repeat)
    return promise.finally(() => this.#pending.delete(repeat))
  }

  /** Says that the snapshots up to `id` may be lost, in the requests in progress and in those during `wait`. Their ids may be used again. */
  async afterLoss(id: string, wait: () => Promise<void>): Promise<void> {
    this.#lostUpTo = id
    for (const repeat of this.#pending) repeat()
    await wait().finally(() => (this.#lostUpTo = ''))
  }
}
