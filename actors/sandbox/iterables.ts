import { AbortedError, NotFoundError, OverloadedError } from '../../common/index.ts'
import { decodeValue, encodeValue } from '../values.ts'

/** The number of streams that one side may offer at a time. */
const MAX_OFFERS = 1024
/** The total size of the arguments that these streams hold. */
const MAX_OFFERED_BYTES = 64 * 1024 * 1024

interface Offer {
  iterator: AsyncIterator<unknown>
  /** The id of the activation that owns the stream. The stream ends with it. */
  owner: number
  bytes: number
}

/** The streams that one side of the pipe offers to the other. The reader requests each item, which provides backpressure. */
export class Offers {
  readonly #offers = new Map<number, Offer>()
  #bytes = 0
  #sequence = 0

  /**
   * Offers a stream and returns its id.
   *
   * @param bytes - the memory that the stream holds while it is open
   * @throws OverloadedError
   */
  add(items: AsyncIterable<unknown>, owner: number, bytes = 0): number {
    if (this.#offers.size >= MAX_OFFERS)
      throw new OverloadedError(`${MAX_OFFERS} streams are already open between the node and this process`)
    if (this.#bytes + bytes > MAX_OFFERED_BYTES)
      throw new OverloadedError(`the open streams of this process already hold ${this.#bytes} bytes`)
    this.#offers.set(++this.#sequence, { iterator: items[Symbol.asyncIterator](), owner, bytes })
    this.#bytes += bytes
    return this.#sequence
  }

  /** Returns the next item as CBOR, or undefined at the end of the stream. */
  async next(id: unknown): Promise<Uint8Array | undefined> {
    const offer = this.#offers.get(id as number)
    if (offer === undefined) throw new NotFoundError('that stream has ended')
    try {
      const { done, value } = await offer.iterator.next()
      if (!done) return encodeValue(value, 'item of a stream')
      this.#take(id as number)
      return undefined
    } catch (error) {
      await this.end(id)
      throw error
    }
  }

  async end(id: unknown): Promise<void> {
    await this.#take(id as number)?.iterator.return?.()
  }

  /** Ends a stream without waiting, whether or not it was read. */
  withdraw(id: number): void {
    // The stream has no reader left that could receive an error from its cleanup.
    this.end(id).catch(() => {})
  }

  /** Ends the streams of one activation, or all streams. */
  close(owner?: number): void {
    for (const [id, offer] of this.#offers) if (owner === undefined || offer.owner === owner) this.withdraw(id)
  }

  #take(id: number): Offer | undefined {
    const offer = this.#offers.get(id)
    if (this.#offers.delete(id)) this.#bytes -= offer!.bytes
    return offer
  }
}

/** Reads a stream that the other side offers. @param ask - sends a `next` or `end` request for that stream */
export async function* readOffer(ask: (what: 'next' | 'end') => Promise<unknown>): AsyncGenerator<unknown> {
  let over = false
  try {
    for (;;) {
      const item = await ask('next').catch(error => {
        // After a local abort, the stream is still open on the other side and must be ended.
        over = !(error instanceof AbortedError)
        throw error
      })
      over = item === undefined
      if (over) return
      yield decodeValue(item as Uint8Array, 'item of a stream')
    }
  } finally {
    // The reader has stopped, so a failure to end the stream does not concern it.
    if (!over) await ask('end').catch(() => {})
  }
}
