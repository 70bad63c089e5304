import { applyFault, type Fault, type Observation } from '../../../mesh/simulation/index.ts'
import { type Checker, Violation } from '../checkers/checker.ts'
import { OneHistory } from '../checkers/one-history.ts'
import { type TrainingProgramOptions, trainingProgram } from '../programs/training.ts'
import type { Scenario } from '../scenario.ts'

/** The first generation is decided before this time. */
const FIRST_FAULT_MS = 4000
const UNTIL_MS = 22_000

/** Two machines die in turn, freeze and lose each other, in one direction or both. All faults end. */
export function twoMachines(options: TrainingProgramOptions = {}, { duringStart = false } = {}): Scenario {
  return {
    name: duringStart ? 'two-machines-starting' : 'two-machines',
    nodes: [2, 2],
    boot: names => trainingProgram(names, 1, { onSplit: 'auto', ...options }),
    network: { minDelay: 0.5, meanDelay: 10, loss: 0.05, duplicate: 0.1, reorder: 0.3 },
    disk: { minDelay: 1, meanDelay: 10 },
    from: duringStart ? 0 : FIRST_FAULT_MS,
    until: UNTIL_MS,
    end: UNTIL_MS + 2000,
    overtime: 70_000,
    troubles: {},
    script(world, random, names) {
      for (let at = FIRST_FAULT_MS * (duringStart ? random.float() : 1); at < UNTIL_MS;) {
        const node = names[random.int(names.length)]!
        const from = names.filter(name => name === node || (names.length > 2 && random.float() < 0.3))
        const to = names.filter(name => !from.includes(name))
        const cut: Fault = { type: random.float() < 0.7 ? 'cut' : 'clog', from, to }
        const both: Fault[] = [cut, { ...cut, from: to, to: from }, { type: 'heal' }]
        // The last fault of each list is the repair.
        const crash: Fault[] = [
          { type: 'crash', node, notice: random.float() < 0.5 },
          { type: 'restart', node }
        ]
        const freeze: Fault[] = [
          { type: 'freeze', node },
          { type: 'thaw', node }
        ]
        const faults = [both, both, both.slice(1), crash, crash, freeze][random.int(6)]!
        const end = Math.min(UNTIL_MS, at + 8000 * random.float())
        for (const fault of faults) world.at(fault === faults.at(-1) ? end : at, () => applyFault(world, fault))
        if (random.float() < 0.2) world.at(at + (end - at) * random.float(), () => world.command(node, 'kill', {}))
        at = end + 1 + 4000 * random.float()
      }
    },
    checkers: () => [new OneHistory(UNTIL_MS + 1000)]
  }
}

/** The same faults among more machines, under `--on-split continue`. */
export function sidesContinue(options: TrainingProgramOptions = {}): Scenario {
  return { ...twoMachines({ ...options, onSplit: 'continue' }), name: 'sides-continue', nodes: [3, 5] }
}

/** One of two machines loses its power for good. */
export function oneOfTwoDies(options: TrainingProgramOptions = {}): Scenario {
  return {
    ...twoMachines(options),
    name: 'one-of-two-dies',
    network: {},
    end: 15_000,
    script: (world, random, names) => world.at(FIRST_FAULT_MS + 1000 * random.float(), () => world.crash(names[random.int(2)]!, false)),
    checkers: () => [new SurvivorGoesOn()]
  }
}

/** The machine that has not submitted the job loses its power for good, around the time of the first generation. */
export function otherDiesDuringStart(options: TrainingProgramOptions = {}): Scenario {
  return {
    ...oneOfTwoDies(options),
    name: 'other-dies-during-start',
    script: (world, random, names) => world.at(FIRST_FAULT_MS * random.float(), () => world.crash(names[1]!, false))
  }
}

/** Both machines train through a cut. Soon after it has healed, either of them loses its power for good. */
export function oneDiesAtReunion(options: TrainingProgramOptions = {}): Scenario {
  const healedAt = 12_000
  return {
    ...oneOfTwoDies(options),
    name: 'one-dies-at-reunion',
    end: 32_000,
    script(world, random, names) {
      for (const [from, to] of [names, names.toReversed()])
        world.at(FIRST_FAULT_MS, () => applyFault(world, { type: 'cut', from: [from!], to: [to!] }))
      world.at(healedAt, () => applyFault(world, { type: 'heal' }))
      world.at(healedAt + 6000 * random.float(), () => world.crash(names[random.int(2)]!, false))
    },
    checkers: () => [new WorkOfCutSurvives(healedAt)]
  }
}

class WorkOfCutSurvives implements Checker {
  readonly name = 'the survivor continues with at least the steps of its own branch'
  readonly #healedAt: number
  readonly #reached = new Map<string, number>()
  #committedAt = 0

  constructor(healedAt: number) {
    this.#healedAt = healedAt
  }

  observe({ kind, node, time, details }: Observation): void {
    if (kind !== 'committed') return
    const step = details['step'] as number
    this.#committedAt = time
    if (time < this.#healedAt) this.#reached.set(node, step)
    else if (step < this.#reached.get(node)!) throw new Violation(this, `${node} has returned to step ${step}`)
  }

  end(): void {
    if (this.#committedAt < 31_000) throw new Violation(this, `nothing was committed after ${this.#committedAt.toFixed()} ms`)
  }
}

class SurvivorGoesOn implements Checker {
  readonly name = 'the survivor continues from its own state'
  #last = { time: 0, step: 0 }

  observe({ kind, time, details }: Observation): void {
    if (kind === 'committed') this.#last = { time, step: details['step'] as number }
    if (kind === 'resumed' && (details['state'] as number[]).length < this.#last.step) throw new Violation(this, 'steps were lost')
  }

  end(): void {
    if (this.#last.time < 14_000) throw new Violation(this, `nothing was committed after ${this.#last.time.toFixed()} ms`)
  }
}
