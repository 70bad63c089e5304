import type { Observation } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** Nodes that see the same members choose the same owner for an actor, regardless of the order in which the members joined. */
export class EqualViews implements Checker {
  readonly name = 'equal views give equal owners'
  readonly #owners = new Map<string, { owner: string; node: string }>()

  observe({ node, kind, details }: Observation): void {
    if (kind !== 'placed') return
    const { view, key, owner } = details as { view: string; key: string; owner: string }
    const known = this.#owners.get(`${key} in ${view}`)
    if (known === undefined) this.#owners.set(`${key} in ${view}`, { owner, node })
    else if (known.owner !== owner) {
      throw new Violation(this, `among ${view} ${known.node} places ${key} on ${known.owner}, and ${node} on ${owner}`)
    }
  }
}
