import { MalformedError, TooLargeError } from '../../common/index.ts'
import { isTimer, MAX_STATE, type Patch } from '../state/index.ts'

/** Tracks the size of a deployed actor's state from the patches that its process sends. */
export class StateSize {
  readonly #sizes = new Map<string, number>()
  #total = 0

  get bytes(): number {
    return this.#total
  }

  /** Accounts for a patch. @throws MalformedError, TooLargeError if the patch is not allowed, in which case nothing changes */
  change({ set, del }: Pick<Patch, 'set' | 'del'>): void {
    const sizes = new Map(set.map(([name, bytes]) => [name, name.length + bytes.length]))
    for (const name of del) if (!sizes.has(name)) sizes.set(name, 0)
    let total = this.#total
    for (const [name, size] of sizes) {
      // Only the node writes the fields that hold timers.
      if (isTimer(name)) throw new MalformedError('a deployed actor may not write timers into its state')
      total += size - (this.#sizes.get(name) ?? 0)
    }
    if (total > MAX_STATE) throw new TooLargeError(`the state of a deployed actor has ${total} bytes; the limit is ${MAX_STATE}`)
    this.#total = total
    for (const [name, size] of sizes) {
      if (size === 0) this.#sizes.delete(name)
      else this.#sizes.set(name, size)
    }
  }
}
