/** Carries out asynchronous work one piece after another: at once where none is under way. */
export class SerialQueue {
  #underway: Promise<void> | undefined

  async do<T>(work: () => Promise<T>): Promise<T> {
    const before = this.#underway
    const { promise, resolve } = Promise.withResolvers<void>()
    this.#underway = promise
    try {
      if (before !== undefined) await before
      return await work()
    } finally {
      if (this.#underway === promise) this.#underway = undefined
      resolve()
    }
  }
}
