import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** Some time after their faults end, all core nodes reach each actor that a core node hosts, and agree on its location. */
export class OneLocation implements Checker {
  readonly name = 'callers find an actor in one place after healing'
  readonly #from: number
  readonly #ended: { node: string; key: string; how: string; by: string }[] = []
  /** By key and then by node, the owners in that node's view since the calls began. */
  readonly #owners = new Map<string, Map<string, Set<string>>>()

  /** @param from - only calls that end after this time, in milliseconds, are checked */
  constructor(from: number) {
    this.#from = from
  }

  observe({ node, kind, time, details }: Observation): void {
    if (kind === 'ended' && time > this.#from) this.#ended.push(details as { node: string; key: string; how: string; by: string })
    if (kind !== 'placed') return
    const { key, owner } = details as { key: string; owner: string }
    const views = this.#owners.get(key) ?? new Map<string, Set<string>>()
    const before = time > this.#from ? (views.get(node) ?? []) : []
    this.#owners.set(key, views.set(node, new Set([...before, owner])))
  }

  end(_: World, core: readonly string[]): void {
    const homes = new Map<string, { node: string; by: string }>()
    for (const { node, key, how, by } of this.#ended) {
      // The faults of the other nodes are permanent, so an actor that they host may be unreachable.
      const owners = core.flatMap(name => [...(this.#owners.get(key)?.get(name) ?? [])])
      if (!core.includes(node) || owners.some(owner => !core.includes(owner))) continue
      if (how !== 'done') throw new Violation(this, `${node} called ${key}, and that ended by ${how}`)
      const known = homes.get(key) ?? { node, by }
      if (known.by !== by) throw new Violation(this, `${known.node} found ${key} on ${known.by}, and ${node} on ${by}`)
      homes.set(key, known)
    }
  }
}
