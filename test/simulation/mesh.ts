import { World } from '../../mesh/simulation/index.ts'
import { Views } from './checkers/views.ts'
import { membershipProgram } from './programs/membership.ts'

/** The interval between the starts of two nodes, in milliseconds. */
const PAUSE = 5

/** A mesh of nodes that run only the membership protocol. They start one after another, and all join the first. */
export class SimulatedMesh {
  readonly names: string[]
  readonly world: World
  readonly #views = new Views()
  readonly #sent = new Map<string, number>()

  constructor(nodes: number) {
    this.names = Array.from({ length: nodes }, (_, i) => `n${i}`)
    this.world = new World({ seed: nodes, keepTrace: 0, maxEvents: 1e9, network: { minDelay: 0.2, meanDelay: 3 } })
    const sent = this.#sent
    this.world.observers.push(this.#views, { sent: from => void sent.set(from, (sent.get(from) ?? 0) + 1) })
    for (const [i, name] of this.names.entries()) {
      this.world.add(name, membershipProgram({ seeds: [this.names[0]!] }))
      this.world.at(i * PAUSE, () => this.world.start(name))
    }
  }

  /** The simulated time in milliseconds. */
  get lastStart(): number {
    return this.names.length * PAUSE
  }

  /** Returns whether every running node sees exactly the running nodes. */
  readonly agree = (): boolean => {
    const up = this.names.filter(name => this.world.node(name).up)
    return up.every(name => this.#views.of(name).size === up.length - 1)
  }

  /** Runs until `condition` holds. Returns the elapsed milliseconds, or Infinity if that would exceed `bound`. */
  until(condition: () => boolean, bound: number): number {
    const from = this.world.now
    while (!condition()) {
      if (this.world.now - from > bound) return Number.POSITIVE_INFINITY
      this.world.run(this.world.now + 100)
    }
    return this.world.now - from
  }

  /** Measures the messages per second per node over the next ten seconds, as the mean and the maximum. */
  load(): { mean: number; most: number } {
    this.#sent.clear()
    this.world.run(this.world.now + 10_000)
    const rates = this.names.map(name => (this.#sent.get(name) ?? 0) / 10)
    return { mean: rates.reduce((a, b) => a + b, 0) / rates.length, most: Math.max(...rates) }
  }
}
