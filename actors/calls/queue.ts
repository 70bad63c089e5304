/** A bounded queue with one reader. */
export class Queue<T> implements AsyncIterable<T> {
  readonly #limit: number
  readonly #items: T[] = []
  #waiting: ((result: IteratorResult<T>) => void) | undefined
  #failed: ((error: unknown) => void) | undefined
  #closed = false
  #finishing = false
  #error: unknown

  constructor(limit: number) {
    this.#limit = limit
  }

  get length(): number {
    return this.#items.length
  }

  /** @returns false if the queue is full or closed */
  push(item: T): boolean {
    if (this.#closed) return false
    if (this.#waiting !== undefined) {
      const wake = this.#waiting
      this.#waiting = undefined
      wake({ done: false, value: item })
      return true
    }
    if (this.#items.length >= this.#limit) return false
    this.#items.push(item)
    return true
  }

  /** Ends the iteration immediately, with `error` if one is given. @returns the unread items, which the reader will not receive */
  close(error?: unknown): T[] {
    if (this.#closed) return []
    this.#closed = true
    this.#error = error
    if (error !== undefined) this.#failed?.(error)
    else this.#waiting?.({ done: true, value: undefined })
    this.#waiting = undefined
    return this.#items.splice(0)
  }

  /** Ends the iteration after the reader has received the queued items. */
  finish(): void {
    if (this.#items.length === 0) this.close()
    else this.#finishing = true
  }

  next(): Promise<IteratorResult<T>> {
    const item = this.#items.shift()
    if (item !== undefined) {
      if (this.#finishing && this.#items.length === 0) this.close()
      return Promise.resolve({ done: false, value: item })
    }
    if (this.#error !== undefined) return Promise.reject(this.#error)
    if (this.#closed) return Promise.resolve({ done: true, value: undefined })
    return new Promise((resolve, reject) => {
      this.#waiting = resolve
      this.#failed = reject
    })
  }

  [Symbol.asyncIterator](): AsyncIterator<T> {
    return {
      next: () => this.next(),
      return: async () => {
        this.close()
        return { done: true, value: undefined }
      }
    }
  }
}
