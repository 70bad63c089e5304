import { NotDeliveredError } from '../../common/index.ts'

/** Keeps the later calls of a session behind one whose arrays are still on their way. */
export class SendOrder {
  /** Settles when the last waiting call of each session has been sent. The value is its error if it was not delivered. */
  readonly #last = new Map<string, Promise<NotDeliveredError | undefined>>()

  isIdle(session: string): boolean {
    return !this.#last.has(session)
  }

  /**
   * Calls `prepare` once the session's earlier calls have been sent, and then `send`. If a call is not delivered, neither are those behind
   * it, so that all are resent in their order.
   */
  async run<Prepared, Reply>(
    session: string,
    prepare: () => Promise<Prepared>,
    send: (prepared: Prepared) => Promise<Reply>
  ): Promise<Reply> {
    const earlier = this.#last.get(session)
    const { promise, resolve } = Promise.withResolvers<NotDeliveredError | undefined>()
    this.#last.set(session, promise)
    try {
      const failure = await earlier
      if (failure !== undefined) throw failure
      // The next call does not wait for the reply.
      return send(await prepare())
    } catch (error) {
      if (error instanceof NotDeliveredError) resolve(error)
      throw error
    } finally {
      resolve(undefined)
      if (this.#last.get(session) === promise) this.#last.delete(session)
    }
  }
}
