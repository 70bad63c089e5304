/** Runs asynchronous tasks one after another. If the queue is idle, a task starts synchronously. */
export class SerialQueue {
  #last: Promise<void> | undefined

  async do<T>(work: () => Promise<T>): Promise<T> {
    const before = this.#last
    const { promise, resolve } = Promise.withResolvers<void>()
    this.#last = promise
    try {
      if (before !== undefined) await before
      return await work()
    } finally {
      if (this.#last === promise) this.#last = undefined
      resolve()
    }
  }
}
