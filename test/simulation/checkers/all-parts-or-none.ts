import type { Observation } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from './checker.ts'

interface Decided {
  generation: number
  members: string[]
  /** The step that the generation starts from. */
  step: number
}

interface Known extends Decided {
  /** The state that its first member started from, written as the generation in which each step was applied. */
  start?: number[]
  /** The number of steps after the last one that any member has applied. */
  applied: number
  /** The members that have started to train in it. */
  started: Set<string>
  /** The next generation, if that took over a holder of every part. */
  successor?: Known
}

/**
 * In a job with a split model, all parts start a generation with the same steps. A step that any trainer has applied also reaches all other
 * parts, as long as the next generation takes over one holder of each.
 */
export class AllPartsOrNone implements Checker {
  readonly name = 'a step is applied by all parts or by none'
  readonly #count: number
  readonly #generations = new Map<number, Known>()
  /** The part of each live trainer that has a state. */
  readonly #parts = new Map<string, number>()

  /** @param count - the number of parts */
  constructor(count: number) {
    this.#count = count
  }

  snapshot(): unknown {
    return [this.#generations, this.#parts]
  }

  observe({ kind, details }: Observation): void {
    const { trainer, generation } = details as { trainer: string; generation: number }
    if (kind === 'generation' && !this.#generations.has(generation)) this.#decided(details as unknown as Decided)
    if (kind === 'dropped' || kind === 'killed') this.#parts.delete(trainer)
    if (kind === 'crash') {
      for (const name of this.#parts.keys()) if (name.startsWith(`${details['node']}.`)) this.#parts.delete(name)
    }
    if (kind !== 'resumed' && kind !== 'applied') return
    const known = this.#generations.get(generation)!
    if (kind === 'applied') known.applied = Math.max(known.applied, (details['step'] as number) + 1)
    else {
      const state = details['state'] as number[]
      known.start ??= [...state]
      if (state.length !== known.step || state.join() !== known.start.join()) {
        throw new Violation(this, `${trainer} begins generation ${generation} with other steps than the other parts`)
      }
      known.started.add(trainer)
      this.#parts.set(trainer, details['part'] as number)
    }
    this.#check(known)
    this.#check(this.#generations.get(generation - 1))
  }

  #decided({ generation, members, step }: Decided): void {
    const known: Known = { generation, members, step, applied: step, started: new Set() }
    this.#generations.set(generation, known)
    const before = this.#generations.get(generation - 1)
    const held = members.flatMap(member => (before?.started.has(member) ? (this.#parts.get(member) ?? []) : []))
    if (before !== undefined && new Set(held).size === this.#count) before.successor = known
    this.#check(before)
  }

  #check(known: Known | undefined): void {
    if (known?.successor === undefined) return
    const { generation, start, applied, successor } = known
    if (successor.step < applied) {
      throw new Violation(this, `a part has applied ${applied} steps in generation ${generation}, but the next keeps ${successor.step}`)
    }
    if (successor.start?.some((origin, step) => origin !== (start![step] ?? generation))) {
      throw new Violation(this, `generation ${generation + 1} does not continue the steps of generation ${generation}`)
    }
  }
}
