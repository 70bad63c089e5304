import { apportion, SplitPlanner, type StepUnits, samplesOfShares, stepUnits, timingOf } from '../../training/simulation.ts'
import type { ScriptLoop } from './workload.ts'

/** The limits on a period with one split, which are those of a real trainer's `Balancer`. */
const PERIOD = { ms: 1000, maxSteps: 200, minSteps: 6, minScriptSteps: 3 }

/**
 * Splits the steps of one generation with the planner of `--balance`, which knows only the times of earlier steps.
 *
 * A simulation with `balance: true` leaves out a step's fixed cost, and the messages that divide the batch.
 */
export class SimulatedBalancer {
  readonly #samples: number
  readonly #units: StepUnits
  readonly #planner: SplitPlanner
  readonly #minSteps: number
  #shares: number[]
  /** The first and the last step of the current period. */
  #first = 0
  #last = 0
  #times: number[][]

  /** @param samples - the samples of a full step */
  constructor(samples: number, ranks: number, script?: ScriptLoop) {
    this.#samples = samples
    this.#units = stepUnits(samples, ranks, script?.units)
    this.#minSteps = script === undefined ? PERIOD.minSteps : PERIOD.minScriptSteps
    const even = apportion(this.#units.count, new Array<number>(ranks).fill(1), this.#units.least)
    this.#planner = new SplitPlanner(even, this.#units.least)
    this.#shares = samplesOfShares(even, this.#units, samples)
    this.#times = even.map(() => [])
  }

  /** Returns the ranks' shares of a step. All ranks must have computed the step before it. */
  sharesAt(step: number): readonly number[] {
    if (step <= this.#last) return this.#shares
    const timings = this.#times.map(timingOf)
    const slowest = Math.max(...timings.map(timing => timing.mean))
    const wanted = slowest > 0 ? Math.round(PERIOD.ms / slowest) : 0
    this.#first = step
    this.#last = step - 1 + Math.min(PERIOD.maxSteps, Math.max(this.#minSteps, wanted))
    this.#shares = samplesOfShares(this.#planner.next(timings), this.#units, this.#samples)
    this.#times = timings.map(() => [])
    return this.#shares
  }

  computed(rank: number, step: number, samples: number, ms: number): void {
    if (step > this.#first && samples === this.#shares[rank]) this.#times[rank]!.push(ms)
  }
}
