import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** The supervised processes of one node between two of its restarts. */
interface Supervised {
  /** The times of the restarts, by the node's clock. */
  restarts: number[]
  state: 'up' | 'down' | 'given-up'
}

/** A process that exits is restarted, or abandoned after too many restarts. It never restarts more often than its policy allows. */
export class Restarts implements Checker {
  readonly name = 'a process that ends is started again, within the intensity of its policy'
  readonly #intensity: number
  readonly #window: number
  readonly #nodes = new Map<string, Supervised>()

  constructor({ intensity, window }: { intensity: number; window: number }) {
    this.#intensity = intensity
    this.#window = window
  }

  observe({ node, kind, details }: Observation): void {
    if (kind === 'start') this.#nodes.set(details['node'] as string, { restarts: [], state: 'up' })
    const supervised = this.#nodes.get(node)
    if (supervised === undefined) return
    const { clock } = details as { clock: number }
    if (kind === 'exited') supervised.state = 'down'
    if (kind === 'given-up') {
      const recent = supervised.restarts.filter(t => clock - t < 2 * this.#window).length
      if (recent < this.#intensity) throw new Violation(this, `${node} gives up after ${recent} restarts`)
      supervised.state = 'given-up'
    }
    if (kind !== 'started') return
    if (supervised.state === 'down') supervised.restarts.push(clock)
    supervised.state = 'up'
    // A restart is counted when it is decided, up to one backoff before it happens, so the window may be that much shorter.
    const recent = supervised.restarts.filter(t => clock - t < this.#window / 2).length
    if (recent > this.#intensity) throw new Violation(this, `${recent} restarts on ${node} within ${this.#window / 2} ms`)
  }

  end(world: World, core: readonly string[]): void {
    for (const name of core) {
      if (world.node(name).up && this.#nodes.get(name)?.state === 'down') throw new Violation(this, `on ${name} it was not started again`)
    }
  }
}
