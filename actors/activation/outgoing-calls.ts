import { formatAddress } from '../address.ts'
import type { Callable, CallTarget } from '../calls/index.ts'

const MAX_NAMED = 3

/** The unanswered calls that one activation has made, so that a timeout can say what the actor waits for. */
export class OutgoingCalls {
  /** It is created on first use, to keep idle actors small. */
  #calls: Set<{ to: CallTarget; method: string }> | undefined

  /** @param callable - an object whose methods do not use `this` */
  track(callable: Callable): Callable {
    return {
      ...callable,
      call: (to, method, argument, options) => {
        const call = { to, method }
        const reply = callable.call(to, method, argument, options)
        this.#calls ??= new Set()
        this.#calls.add(call)
        return reply.finally(() => this.#calls?.delete(call))
      }
    }
  }

  get size(): number {
    return this.#calls?.size ?? 0
  }

  /** Whether one of the calls goes to an actor that has a turn in `chain`. */
  reach(chain: readonly string[]): boolean {
    return [...(this.#calls ?? [])].some(({ to }) => chain.some(link => link.startsWith(`${formatAddress(to)}\n`)))
  }

  describe(): string {
    const named = [...(this.#calls ?? [])].slice(0, MAX_NAMED).map(({ to, method }) => `${formatAddress(to)}.${method}`)
    return named.join(', ') + (this.size > MAX_NAMED ? ` and ${this.size - MAX_NAMED} more` : '')
  }
}
