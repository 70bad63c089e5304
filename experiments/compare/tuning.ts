import { runOf } from './runs.ts'
import { isComparable } from './summary.ts'
import type { Experiment, RunSpec, Runs, TunedRate, Variant } from './types.ts'

/** Tuning runs hold out every n-th training sample and are evaluated on those samples. */
const HOLD_OUT_EVERY = 5
/** The maximum number of learning rates outside the grid that are tried for one variant. */
const MAX_EXTRA_RATES = 6

/**
 * Searches for each variant's learning rate. It tries the grid first, and then extends it by one rate at a time while the best rate is the
 * lowest or the highest one tried.
 *
 * @param execute - executes runs or loads their stored results
 */
export async function tune(experiment: Experiment, execute: (specs: RunSpec[]) => Promise<Runs>): Promise<Runs> {
  const done: Runs = { results: [], failures: [] }
  for (let round = 0; round <= MAX_EXTRA_RATES; round++) {
    const specs = tuningRuns(experiment, done)
    if (specs.length === 0) break
    const { results, failures } = await execute(specs)
    done.results.push(...results)
    done.failures.push(...failures)
  }
  return done
}

/** Returns the next runs of {@link tune}, which all use the experiment's first delay model. @param done - all tuning runs so far */
export function tuningRuns(experiment: Experiment, done: Runs = { results: [], failures: [] }): RunSpec[] {
  if (!experiment.tune) return []
  const started = done.results.length + done.failures.length > 0
  const chosen = tunedRates(experiment, done)
  // Tuning on the test set would bias the reported results.
  const data = `${experiment.data}${experiment.data.includes('?') ? '&' : '?'}validation=${HOLD_OUT_EVERY}`
  return experiment.strategies.flatMap(variant => {
    const { beyond } = chosen.get(variant.label) ?? {}
    const rates = started ? (beyond === undefined ? [] : [beyond]) : grid(experiment, variant)
    return rates.flatMap(lr =>
      experiment.tuneSeeds.map(seed =>
        runOf({ ...experiment, data }, variant, { purpose: 'tune', rate: 'given', delay: experiment.delays[0]!, seed, lr })
      )
    )
  })
}

/** Returns the experiment's grid, scaled by the ratio of the variant's learning rate to the experiment's. */
function grid(experiment: Experiment, { lr = experiment.lr }: Variant): number[] {
  return experiment.grid.map(rate => (lr === experiment.lr ? rate : rounded((rate * lr) / experiment.lr)))
}

/**
 * Returns each variant's learning rate with the lowest mean final loss, by label. A rate is excluded if any of its runs diverged, failed or
 * did not finish. A variant whose rates are all excluded has no entry and keeps its configured rate.
 */
export function tunedRates({ strategies, tuneSeeds }: Experiment, { results, failures }: Runs): Map<string, TunedRate> {
  const chosen = new Map<string, TunedRate>()
  for (const { label } of strategies) {
    const tried = [...results, ...failures].filter(({ spec }) => spec.label === label).map(({ spec }) => spec.lr)
    const rates = [...new Set(tried)].sort((a, b) => a - b)
    let least = Number.POSITIVE_INFINITY
    for (const [i, lr] of rates.entries()) {
      const runs = results.filter(({ spec }) => spec.label === label && spec.lr === lr)
      const eligible = runs.length === tuneSeeds.length && runs.every(r => isComparable(r) && r.loss !== undefined)
      if (!eligible) continue
      const loss = runs.reduce((sum, r) => sum + r.loss!, 0) / runs.length
      if (loss >= least) continue
      least = loss
      chosen.set(label, i > 0 && i < rates.length - 1 ? { lr } : { lr, beyond: extrapolate(rates, i) })
    }
  }
  return chosen
}

/** Returns the next learning rate past one end of `rates`, using the ratio of the two rates at that end. */
function extrapolate(rates: readonly number[], end: number): number {
  const lr = rates[end]!
  const neighbour = rates[end - 1] ?? rates[end + 1] ?? lr / 2
  return rounded((lr * lr) / neighbour)
}

/** Removes floating-point noise, because learning rates appear in reports and folder names. */
function rounded(rate: number): number {
  return Number(rate.toPrecision(6))
}
