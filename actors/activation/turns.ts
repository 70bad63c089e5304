import type { IncomingCall } from '../calls/index.ts'
import { Turn } from './turn.ts'

/** Holds the turns of one activation that are waiting or in progress, and finished turns whose replies are cached. */
export class Turns {
  readonly #turns = new Map<number, Turn>()
  #sequence = 0
  #pending = 0
  #whenQuiet: (() => void)[] = []

  /** The number of turns that are not over. */
  get pending(): number {
    return this.#pending
  }

  /** The number of calls that have arrived. */
  get count(): number {
    return this.#sequence
  }

  add(call: IncomingCall, what: string): Turn {
    const turn = new Turn(++this.#sequence, call, what)
    this.#turns.set(turn.id, turn)
    this.#pending++
    return turn
  }

  get(id: number): Turn | undefined {
    return this.#turns.get(id)
  }

  all(): Turn[] {
    return [...this.#turns.values()]
  }

  /** Ends a turn, and removes it unless its reply stays cached. */
  over(turn: Turn): void {
    if (turn.over) return
    turn.end()
    this.#pending--
    if (!turn.kept) this.#turns.delete(turn.id)
    if (this.#pending === 0) for (const quiet of this.#whenQuiet.splice(0)) quiet()
  }

  /** Drops a cached reply. A turn that still waits for its commit stays until it is over. */
  forget(id: number): void {
    const turn = this.#turns.get(id)
    if (turn?.over === false) turn.kept = false
    else this.#turns.delete(id)
  }

  clear(): void {
    this.#turns.clear()
  }

  /** Resolves when no turn is pending. */
  async quiet(): Promise<void> {
    if (this.#pending > 0) await new Promise<void>(resolve => this.#whenQuiet.push(resolve))
  }
}
