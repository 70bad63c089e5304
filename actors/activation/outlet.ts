/** Passes a result stream from a turn to its reader. It has no buffer: each item is produced when the reader requests it. */
export class Outlet implements AsyncIterableIterator<Uint8Array> {
  #reader: PromiseWithResolvers<IteratorResult<Uint8Array>> | undefined
  #writer: PromiseWithResolvers<boolean> | undefined
  #ended = false
  #error: unknown

  /** Resolves to true when the reader requests an item, and to false when the stream has ended. */
  wanted(): Promise<boolean> {
    if (this.#ended || this.#reader !== undefined) return Promise.resolve(!this.#ended)
    this.#writer = Promise.withResolvers()
    return this.#writer.promise
  }

  /** Delivers the requested item. */
  give(item: Uint8Array): void {
    this.#reader?.resolve({ done: false, value: item })
    this.#reader = undefined
  }

  end(error?: unknown): void {
    if (this.#ended) return
    this.#ended = true
    this.#writer?.resolve(false)
    if (this.#reader === undefined) this.#error = error
    else if (error === undefined) this.#reader.resolve({ done: true, value: undefined })
    else this.#reader.reject(error)
    this.#reader = undefined
  }

  next(): Promise<IteratorResult<Uint8Array>> {
    if (this.#ended) {
      const error = this.#error
      this.#error = undefined
      return error === undefined ? Promise.resolve({ done: true, value: undefined }) : Promise.reject(error)
    }
    this.#reader = Promise.withResolvers()
    this.#writer?.resolve(true)
    this.#writer = undefined
    return this.#reader.promise
  }

  async return(): Promise<IteratorResult<Uint8Array>> {
    this.end()
    return { done: true, value: undefined }
  }

  [Symbol.asyncIterator](): this {
    return this
  }
}
