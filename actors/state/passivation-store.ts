import type { Logger } from '../../common/index.ts'
import { decodeState, encodeState, type PersistentState } from './patches.ts'
import { nextTimer } from './timers.ts'

/** The most passivated actors on one node, and the largest total size of their states. */
const MAX_ACTORS = 1_000_000
const MAX_BYTES = 512 * 1024 * 1024

/** The passivation store. It holds the states of this node's passivated soft actors in memory, so they are lost if the node fails. */
export class PassivationStore {
  readonly #logger: Logger
  readonly #states = new Map<string, Uint8Array>()
  /** When each actor's next timer is due, in milliseconds since 1970. */
  readonly #due = new Map<string, number>()
  /** Actors whose state came back from a failed handover. Another node may have accepted it anyway and may return a newer one. */
  readonly #doubtful = new Set<string>()
  #bytes = 0

  constructor(logger: Logger) {
    this.#logger = logger
  }

  has(name: string): boolean {
    return this.#states.has(name)
  }

  names(): string[] {
    return [...this.#states.keys()]
  }

  put(name: string, state: PersistentState): void {
    const bytes = encodeState(state)
    this.#remove(name)
    this.#states.set(name, bytes)
    this.#bytes += bytes.byteLength
    const due = nextTimer(state.fields)
    if (due !== undefined) this.#due.set(name, due)
    while (this.#states.size > MAX_ACTORS || this.#bytes > MAX_BYTES) {
      const oldest = this.#states.keys().next().value as string
      this.#logger.warn(`the state of ${oldest} was dropped: too many soft actors are passivated on this node`)
      this.#remove(oldest)
    }
  }

  /** Stores a state from another node. A state that is already stored counts as newer and stays, unless it is marked as doubtful. */
  adopt(name: string, state: PersistentState, doubtful: boolean): void {
    if (this.#states.has(name) && !this.#doubtful.has(name)) return
    this.put(name, state)
    if (doubtful) this.#doubtful.add(name)
  }

  take(name: string): PersistentState | undefined {
    const bytes = this.#states.get(name)
    if (bytes === undefined) return undefined
    this.#remove(name)
    return decodeState(bytes)
  }

  /** Returns the actors that have a timer due at `now`, in milliseconds since 1970. */
  due(now: number): string[] {
    return [...this.#due].flatMap(([name, due]) => (due <= now ? [name] : []))
  }

  /** When the first timer is due, in milliseconds since 1970, or infinity. */
  get nextDue(): number {
    return [...this.#due.values()].reduce((first, due) => Math.min(first, due), Number.POSITIVE_INFINITY)
  }

  #remove(name: string): void {
    this.#due.delete(name)
    this.#doubtful.delete(name)
    this.#bytes -= this.#states.get(name)?.byteLength ?? 0
    this.#states.delete(name)
  }
}
