import type { Observation } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** A caller tries a node in an actor's placement order only after the preceding node has refused. */
export class PlacementOrder implements Checker {
  readonly name = 'no node of a placement is passed over'
  readonly #refused = new Map<string, Set<number>>()

  observe({ kind, details }: Observation): void {
    if (kind !== 'asked' && kind !== 'refused') return
    const { caller, choice } = details as { caller: string; choice: number }
    const refused = this.#refused.get(caller) ?? new Set()
    this.#refused.set(caller, refused)
    if (kind === 'refused') refused.add(choice)
    else if (choice === 0) refused.clear()
    else if (!refused.has(choice - 1))
      throw new Violation(this, `${caller} asks choice ${choice}, and choice ${choice - 1} has not refused`)
  }
}
