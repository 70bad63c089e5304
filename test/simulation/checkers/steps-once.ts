import type { Observation } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/**
 * All trainers commit a step in the same generation, and a committed step is never repeated. A job starts over only if every trainer that
 * had applied the step in the previous generation is gone.
 */
export class StepsOnce implements Checker {
  readonly name = 'no step is committed twice or by two generations'
  /** The generation in which each step was applied. */
  #committed: number[] = []
  #begun = 0
  #newest = 0
  /** The trainers of each generation. */
  readonly #members = new Map<number, string[]>()
  /** The steps that each trainer has applied. */
  readonly #applied = new Map<string, number>()

  observe({ kind, details }: Observation): void {
    if (kind === 'generation') this.#members.set(details['generation'] as number, details['members'] as string[])
    if (kind === 'applied') this.#applied.set(details['trainer'] as string, (details['step'] as number) + 1)
    if (kind === 'dropped' || kind === 'killed') this.#applied.delete(details['trainer'] as string)
    if (kind === 'crash') {
      for (const trainer of this.#applied.keys()) if (trainer.startsWith(`${details['node']}.`)) this.#applied.delete(trainer)
    }
    if (kind === 'committed') {
      const { trainer, step, applied } = details as { trainer: string; step: number; applied: number }
      const known = this.#committed[step]
      if (applied < this.#begun) return
      if (known !== undefined && known !== applied) {
        throw new Violation(this, `step ${step} was committed in generation ${known}, and for ${trainer} in ${applied}`)
      }
      this.#committed[step] = applied
    }
    if (kind !== 'resumed') return
    const { trainer, generation, step, members } = details as {
      trainer: string
      generation: number
      step: number
      members: string[]
    }
    const steps = this.#committed.length
    // A trainer that was frozen enters old generations late, and does nothing in them.
    if (generation < this.#newest) return
    this.#newest = generation
    if (generation <= this.#begun || step >= steps) return
    const before = this.#members.get(generation - 1) ?? []
    const able = members.find(m => before.includes(m) && (this.#applied.get(m) ?? 0) >= steps)
    if (able !== undefined) {
      throw new Violation(
        this,
        `${trainer} resumes generation ${generation} at step ${step}, after ${steps} were committed, which ${able} has`
      )
    }
    this.#committed.length = step
    this.#begun = generation
  }
}
