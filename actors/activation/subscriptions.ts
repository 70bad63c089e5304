import { NotFoundError, OverloadedError } from '../../common/index.ts'
import { Queue } from '../calls/index.ts'

/** The most unread events that are buffered for one subscriber. */
const MAX_UNREAD_EVENTS = 256
/** The most subscribers that one actor may have. */
const MAX_SUBSCRIBERS = 4096

/** Publishes an activation's events to its subscribers. The actor never waits: a subscriber that falls behind is disconnected. */
export class Subscriptions {
  readonly #name: string
  readonly #events: readonly string[]
  readonly #queues = new Map<string, Set<Queue<Uint8Array>>>()
  size = 0

  /** @param events - the names of the actor's events */
  constructor(name: string, events: readonly string[]) {
    this.#name = name
    this.#events = events
  }

  /**
   * Adds a subscriber, which receives the events that are published from now on.
   *
   * @param opening - resolves when the actor is active, and rejects if it cannot be activated
   * @throws NotFoundError if there is no such event, OverloadedError if there are too many subscribers
   */
  async add(event: string, signal: AbortSignal, opening: Promise<void>): Promise<AsyncIterable<Uint8Array>> {
    if (!this.#events.includes(event)) throw new NotFoundError(`${this.#name} has no event ${JSON.stringify(event.slice(0, 80))}`)
    if (this.size >= MAX_SUBSCRIBERS) throw new OverloadedError(`${this.#name} has reached its limit of ${MAX_SUBSCRIBERS} subscribers`)
    const queue = new Queue<Uint8Array>(MAX_UNREAD_EVENTS)
    const queues = this.#queues.get(event) ?? new Set()
    this.#queues.set(event, queues.add(queue))
    this.size++
    const remove = () => {
      if (!queues.delete(queue)) return
      this.size--
      queue.close()
    }
    if (signal.aborted) remove()
    else signal.addEventListener('abort', remove, { once: true })
    await opening
    return queue
  }

  publish(event: string, value: Uint8Array): void {
    for (const queue of this.#queues.get(event) ?? []) {
      if (queue.push(value)) continue
      this.#queues.get(event)!.delete(queue)
      this.size--
      queue.close(new OverloadedError(`${MAX_UNREAD_EVENTS} events of ${this.#name} are unread: read faster, then subscribe again`))
    }
  }

  close(error: Error): void {
    for (const queues of this.#queues.values()) for (const queue of queues) queue.close(error)
    this.#queues.clear()
    this.size = 0
  }
}
