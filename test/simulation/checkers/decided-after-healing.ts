import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** If the core holds a majority of the voters, its proposals and queries complete once its faults have ended. */
export class DecidedAfterHealing implements Checker {
  readonly name = 'proposals end after healing'
  readonly #open = new Map<string, { node: string; key: string; voters: string[] }>()

  observe({ node, kind, details }: Observation): void {
    const { id, key, voters } = details as { id: string; key: string; voters: string[] }
    if (kind === 'propose' || kind === 'learn') this.#open.set(`${node} ${id}`, { node, key, voters })
    if (kind === 'done' || kind === 'failed') this.#open.delete(`${node} ${id}`)
    if (kind === 'crash') for (const [name, open] of this.#open) if (open.node === details['node']) this.#open.delete(name)
  }

  end(_: World, core: readonly string[]): void {
    const left = [...this.#open.values()].filter(
      ({ node, voters }) => core.includes(node) && voters.filter(v => core.includes(v)).length > voters.length / 2
    )
    const [open] = left
    if (open !== undefined) throw new Violation(this, `${left.length} still run, one of them of ${open.node} on ${open.key}`)
  }
}
