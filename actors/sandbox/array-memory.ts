import process from 'node:process'
import { OverloadedError, TooLargeError } from '../../common/index.ts'

const MIB = 2 ** 20
/** V8 does not know the limit, so the arrays of earlier calls are collected above this fraction of it. The rest is for the handler's own. */
const COLLECT_ABOVE = 0.5
/** A collection waits until the arrays since the last one add up to this fraction of the limit, unless the next would not fit. */
const COLLECT_EVERY = 0.1
/** About what a process needs before it has any arrays. */
const BASE_BYTES = 64 * MIB

/** Fails a call whose arrays do not fit into a sandbox process, which would otherwise be killed with all of its actors. */
export class ArrayMemory {
  /** The limit on resident memory, in bytes. */
  limit = Number.POSITIVE_INFINITY
  #sinceCollection = 0

  /** @throws TooLargeError if they can never fit, OverloadedError if they do not fit now */
  reserveIncoming(bytes: number): void {
    if (this.#fits(bytes)) return
    const message = this.#describe(bytes, 'the arrays of a call need')
    throw bytes + BASE_BYTES > this.limit ? new TooLargeError(message) : new OverloadedError(message)
  }

  /** @throws TooLargeError */
  reserveCopy(bytes: number, what: string): void {
    if (!this.#fits(bytes)) throw new TooLargeError(this.#describe(bytes, `a copy of the ${what} needs`))
  }

  #fits(bytes: number): boolean {
    const needed = process.memoryUsage.rss() + bytes
    this.#sinceCollection += bytes
    const isDue = needed > this.limit * COLLECT_ABOVE && this.#sinceCollection > this.limit * COLLECT_EVERY
    if (needed <= this.limit && !isDue) return true
    this.#sinceCollection = 0
    globalThis.gc?.()
    return process.memoryUsage.rss() + bytes <= this.limit
  }

  #describe(bytes: number, subject: string): string {
    const [needed, used, limit] = [bytes, process.memoryUsage.rss(), this.limit].map(size => Math.ceil(size / MIB))
    return `${subject} ${needed} MiB, but the actor's process already uses ${used} of its ${limit} MiB; raise that with mesh policy --memory`
  }
}
