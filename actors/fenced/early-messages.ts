import type { ReplicationMessage } from './snapshot-transfer.ts'

/** The limit per sender. Further messages are dropped, and the sender retransmits them shortly. */
const MAX_WAITING_BYTES = 1024 * 1024

export interface EarlyMessagesInit {
  /** Syncs this node's replicated records with those of `peer`. */
  compare(peer: string): Promise<void>
  deliver(from: string, message: ReplicationMessage): void
}

interface Waiting {
  messages: ReplicationMessage[]
  /** Includes the messages whose sync is in progress. */
  bytes: number
}

/** Buffers replication messages that arrive before the ownership record of their epoch, and fetches that record from the sender. */
export class EarlyMessages {
  readonly #init: EarlyMessagesInit
  readonly #waiting = new Map<string, Waiting>()

  constructor(init: EarlyMessagesInit) {
    this.#init = init
  }

  /** Delivers the message after this node has synced its records with the sender. */
  hold(from: string, message: ReplicationMessage, bytes: number): void {
    const known = this.#waiting.get(from)
    const waiting: Waiting = known ?? { messages: [], bytes: 0 }
    if (waiting.bytes + bytes > MAX_WAITING_BYTES) return
    waiting.messages.push(message)
    waiting.bytes += bytes
    if (known !== undefined) return
    this.#waiting.set(from, waiting)
    void this.#compare(from, waiting)
  }

  async #compare(from: string, waiting: Waiting): Promise<void> {
    // A message that arrives during a sync may need a newer record than that sync fetches, so it waits for the next one.
    while (waiting.messages.length > 0) {
      const { bytes } = waiting
      const messages = waiting.messages.splice(0)
      try {
        await this.#init.compare(from)
      } catch {
        // Deliver the messages anyway, because the record may have arrived from another node.
      }
      waiting.bytes -= bytes
      for (const message of messages) {
        try {
          this.#init.deliver(from, message)
        } catch {
          // A malformed message is dropped, and must not hold up the others.
        }
      }
    }
    this.#waiting.delete(from)
  }
}
