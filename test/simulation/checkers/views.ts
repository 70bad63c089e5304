import type { Observation } from '../../../mesh/simulation/index.ts'

/** The peers that each node considers alive, rebuilt from the membership changes that it reported. */
export class Views {
  /** By node and then by peer, the time of the last change. */
  readonly #views = new Map<string, Set<string>>()

  observe({ node, kind, details }: Observation): void {
    if (kind === 'start') this.#views.set(details['node'] as string, new Set())
    if (kind !== 'member') return
    const { change, peer } = details as { change: string; peer: string }
    const view = this.#views.get(node)!
    if (change === 'dead' || change === 'left' || change === 'forgotten') view.delete(peer)
    else view.add(peer)
  }

  /** Returns the peers that `node` considers alive, excluding itself. */
  of(node: string): ReadonlySet<string> {
    return this.#views.get(node) ?? new Set()
  }
}
