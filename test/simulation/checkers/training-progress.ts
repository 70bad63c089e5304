import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/**
 * The job commits steps once a majority of its last generation's voters and all hosts of its trainers have recovered. This does not cover
 * two trainers that can reach the coordinator but not each other, which stalls the simulated job.
 */
export class TrainingProgress implements Checker {
  readonly name = 'a job goes on once its voters are whole'
  readonly #from: number
  #last = 0
  #generation = 0
  #voters: string[] = []
  #members: string[] = []

  /** @param from - a commit after this time, in milliseconds, counts as progress */
  constructor(from: number) {
    this.#from = from
  }

  observe({ kind, time, details }: Observation): void {
    if (kind === 'committed') this.#last = time
    if (kind !== 'generation' || (details['generation'] as number) <= this.#generation) return
    this.#generation = details['generation'] as number
    this.#voters = details['voters'] as string[]
    this.#members = details['members'] as string[]
  }

  end(world: World, core: readonly string[]): void {
    if (this.#voters.filter(v => core.includes(v)).length * 2 <= this.#voters.length) return
    if (!this.#members.every(trainer => core.some(node => trainer.startsWith(`${node}.`)))) return
    if (this.#last < this.#from) throw new Violation(this, `nothing was committed between ${this.#last.toFixed()} and ${world.now} ms`)
  }
}
