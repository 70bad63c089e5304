import type { Observation, World } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** Once a majority of the voters has recovered, some node owns the actor and its writes are acknowledged. */
export class ActorProgress implements Checker {
  readonly name = 'an actor goes on once a majority of its voters is whole'
  readonly #from: number
  #last = 0

  /** @param from - an acknowledgement after this time, in milliseconds, counts as progress */
  constructor(from: number) {
    this.#from = from
  }

  observe({ kind, time }: Observation): void {
    if (kind === 'acked') this.#last = time
  }

  end(world: World): void {
    if (this.#last < this.#from) throw new Violation(this, `nothing was acknowledged between ${this.#last.toFixed()} and ${world.now} ms`)
  }
}
