import { runOf } from './runs.ts'
import { isSound } from './summary.ts'
import type { Contestant, Experiment, RunSpec, Runs } from './types.ts'

/** Tuning runs train without one of so many samples, and are scored on those. */
const HELD_OUT = 5
/** Rates beyond the grid that are tried with a contestant, at most. */
const BEYOND = 6

/** The rate that tuning chose for a contestant. */
export interface TunedRate {
  lr: number
  /** What would be tried next, where this rate is the lowest or the highest of those that were. */
  beyond?: number
}

/**
 * Tries rates with each contestant: those of the grid, and then one more at a time where the best one lies at an end.
 *
 * @param execute - carries runs out, or finds them done
 */
export async function tune(experiment: Experiment, execute: (specs: RunSpec[]) => Promise<Runs>): Promise<Runs> {
  const done: Runs = { results: [], failures: [] }
  for (let round = 0; round <= BEYOND; round++) {
    const specs = tuningRuns(experiment, done)
    if (specs.length === 0) break
    const { results, failures } = await execute(specs)
    done.results.push(...results)
    done.failures.push(...failures)
  }
  return done
}

/** The next runs of {@link tune}, under the experiment's first delay model. @param done - all tuning runs so far */
export function tuningRuns(experiment: Experiment, done: Runs = { results: [], failures: [] }): RunSpec[] {
  if (!experiment.tune) return []
  const begun = done.results.length + done.failures.length > 0
  const chosen = tunedRates(experiment, done)
  // Rates that were chosen by the test samples would do better on them than they deserve.
  const data = `${experiment.data}${experiment.data.includes('?') ? '&' : '?'}validation=${HELD_OUT}`
  return experiment.strategies.flatMap(contestant => {
    const { beyond } = chosen.get(contestant.label) ?? {}
    const rates = begun ? (beyond === undefined ? [] : [beyond]) : grid(experiment, contestant)
    return rates.flatMap(lr =>
      experiment.tuneSeeds.map(seed =>
        runOf({ ...experiment, data }, contestant, { purpose: 'tune', rate: 'given', delay: experiment.delays[0]!, seed, lr })
      )
    )
  })
}

/** The same grid for everybody, moved by as much as a contestant's own rate differs from the experiment's. */
function grid(experiment: Experiment, { lr = experiment.lr }: Contestant): number[] {
  return experiment.grid.map(rate => (lr === experiment.lr ? rate : rounded((rate * lr) / experiment.lr)))
}

/**
 * By contestant the rate with the lowest mean loss at the end. One with a run that diverged, failed or did not finish is out; where all are, the
 * contestant has none, and keeps the given one.
 */
export function tunedRates({ strategies, tuneSeeds }: Experiment, { results, failures }: Runs): Map<string, TunedRate> {
  const chosen = new Map<string, TunedRate>()
  for (const { label } of strategies) {
    const tried = [...results, ...failures].filter(({ spec }) => spec.label === label).map(({ spec }) => spec.lr)
    const rates = [...new Set(tried)].sort((a, b) => a - b)
    let least = Number.POSITIVE_INFINITY
    for (const [i, lr] of rates.entries()) {
      const runs = results.filter(({ spec }) => spec.label === label && spec.lr === lr)
      const sound = runs.length === tuneSeeds.length && runs.every(r => isSound(r) && r.loss !== undefined)
      if (!sound) continue
      const loss = runs.reduce((sum, r) => sum + r.loss!, 0) / runs.length
      if (loss >= least) continue
      least = loss
      chosen.set(label, i > 0 && i < rates.length - 1 ? { lr } : { lr, beyond: further(rates, i) })
    }
  }
  return chosen
}

/** As far from the rate at an end as that is from the one beside it. */
function further(rates: readonly number[], end: number): number {
  const lr = rates[end]!
  const beside = rates[end - 1] ?? rates[end + 1] ?? lr / 2
  return rounded((lr * lr) / beside)
}

/** Without what floating point adds: rates are read by people. */
function rounded(rate: number): number {
  return Number(rate.toPrecision(6))
}
