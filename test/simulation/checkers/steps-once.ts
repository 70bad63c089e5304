import type { Observation } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

/** A state of the model, written as the generation in which each of its steps was applied. */
type History = number[]

interface Decided {
  generation: number
  members: string[]
  start: History
}

/**
 * All members of a generation start from the same state, and no two generations commit the same step. A generation gives up a committed
 * step only if no member that it takes over from the previous generation has that step.
 *
 * A generation that gives up steps, or takes over no member, restarts the job. What earlier generations commit after that is ignored,
 * because no protocol can stop a group whose nodes are all cut off.
 */
export class StepsOnce implements Checker {
  readonly name = 'no step is committed twice or by two generations'
  #committed: History = []
  /** The generation in which the job last restarted. */
  #restarted = 0
  readonly #generations = new Map<number, Decided>()
  /** The states of the live trainers, without the steps that a restart has given up. */
  readonly #states = new Map<string, History>()

  snapshot(): unknown {
    return [this.#committed, this.#restarted, this.#generations, this.#states]
  }

  observe({ kind, details }: Observation): void {
    const { trainer, generation } = details as { trainer: string; generation: number }
    if (kind === 'generation' && !this.#generations.has(generation)) this.#decided(details as unknown as Decided)
    if (kind === 'resumed') this.#resumed(trainer, generation, details['state'] as History)
    if (kind === 'dropped' || kind === 'killed') this.#states.delete(trainer)
    if (kind === 'crash') {
      for (const name of this.#states.keys()) if (name.startsWith(`${details['node']}.`)) this.#states.delete(name)
    }
    if (generation < this.#restarted) return
    if (kind === 'applied') this.#states.get(trainer)?.push(generation)
    if (kind === 'committed') this.#commit(details['step'] as number, generation)
  }

  #decided(decided: Decided): void {
    const { generation, members, start } = decided
    this.#generations.set(generation, decided)
    const kept = sharedSteps(start, this.#committed)
    const continuing = members.filter(member => this.#generations.get(generation - 1)?.members.includes(member))
    for (const member of continuing) {
      const held = sharedSteps(this.#states.get(member) ?? [], this.#committed)
      if (held > kept) throw new Violation(this, `generation ${generation} keeps ${kept} committed steps, although ${member} has ${held}`)
    }
    if (kept < this.#committed.length || continuing.length === 0) {
      this.#restarted = generation
      for (const state of this.#states.values()) state.length = sharedSteps(state, start)
    }
    this.#committed = [...start]
  }

  #resumed(trainer: string, generation: number, state: History): void {
    if (state.join() !== this.#generations.get(generation)?.start.join()) {
      throw new Violation(this, `${trainer} begins generation ${generation} with a state that was not agreed`)
    }
    if (generation >= this.#restarted) this.#states.set(trainer, [...state])
  }

  #commit(step: number, generation: number): void {
    const known = this.#committed[step] ?? generation
    if (known !== generation) throw new Violation(this, `step ${step} was committed in generations ${known} and ${generation}`)
    this.#committed[step] = generation
  }
}

/** Returns the number of steps for which two states have the same history. */
function sharedSteps(a: History, b: History): number {
  const differs = a.findIndex((generation, step) => generation !== b[step])
  return differs < 0 ? a.length : differs
}
