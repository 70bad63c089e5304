import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** All nodes end up in the group, and no vote has found a trainer in the middle of a step. */
export class JoinsAreFree implements Checker {
  readonly name = 'a join interrupts no step'
  readonly #from: number
  #members = 0

  /** @param from - the time after which nothing fails, in milliseconds */
  constructor(from: number) {
    this.#from = from
  }

  observe({ kind, time, details }: Observation): void {
    if (kind === 'generation') this.#members = (details['members'] as string[]).length
    if (kind === 'interrupted' && time > this.#from) throw new Violation(this, `${details['trainer']} had begun a step`)
  }

  end({ nodes }: World): void {
    if (this.#members < nodes.size) throw new Violation(this, `only ${this.#members} of ${nodes.size} nodes train`)
  }
}
