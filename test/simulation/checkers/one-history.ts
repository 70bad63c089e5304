import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { BRANCH_FACTOR } from '../programs/trainer.ts'
import { type Checker, Violation } from './checker.ts'

/**
 * A trainer's state has each batch once, and only steps of its own branch or of that branch's ancestors from before their forks. Once the
 * faults have ended, all nodes commit steps in one generation.
 */
export class OneHistory implements Checker {
  readonly name = 'exactly one history is kept, and two are never mixed'
  readonly #from: number
  readonly #forks = new Map<number, { parent: number; generation: number }>()
  /** Each batch that was applied, with the label of the generation that applied it. */
  readonly #applied = new Set<string>()
  readonly #lengths = new Map<string, number>()
  readonly #starts = new Map<number, string>()
  /** The label of each node's last commit. */
  readonly #latest = new Map<string, number>()

  /** @param from - when the faults have ended, in milliseconds */
  constructor(from: number) {
    this.#from = from
  }

  get branches(): number {
    return this.#forks.size
  }

  observe({ kind, node, time, details }: Observation): void {
    const { id, parent, generation, label, step, trainer, state } = details as Record<string, any>
    if (kind === 'fork') this.#forks.set(Number(id), { parent: Number(parent), generation })
    if (kind === 'committed' && time > this.#from) this.#latest.set(node, label)
    if (kind === 'resumed') this.#resumed(trainer, label, state)
    if (kind !== 'applied') return
    if (step !== this.#lengths.get(trainer)) throw new Violation(this, `${trainer} applies batch ${step} out of turn`)
    this.#lengths.set(trainer, step + 1)
    this.#applied.add(`${label}/${step}`)
  }

  waits(world: World): boolean {
    return this.#latest.size < world.nodes.size || new Set(this.#latest.values()).size > 1
  }

  end(world: World): void {
    if (this.waits(world)) throw new Violation(this, `the nodes do not train together: ${JSON.stringify([...this.#latest])}`)
  }

  #resumed(trainer: string, label: number, state: number[]): void {
    if ((this.#starts.get(label) ?? state.join()) !== state.join()) throw new Violation(this, `generation ${label} begins with two states`)
    this.#starts.set(label, state.join())
    this.#lengths.set(trainer, state.length)
    for (const [batch, by] of state.entries()) {
      if (!this.#applied.has(`${by}/${batch}`)) throw new Violation(this, `${trainer} has another batch in the place of batch ${batch}`)
      if (!this.#descends(label, by)) throw new Violation(this, `${trainer} begins generation ${label} with a step of generation ${by}`)
    }
  }

  #descends(label: number, from: number): boolean {
    const [branch, other] = [label, from].map(one => Math.floor(one / BRANCH_FACTOR))
    if (branch === other) return from < label
    const fork = this.#forks.get(branch!)
    return fork !== undefined && this.#descends(fork.parent * BRANCH_FACTOR + fork.generation, from)
  }
}
