/**
 * Searches for the settings with which each variant does best in the experiment's `metric`.
 *
 * The settings are searched one after the other, each with the best values so far, starting from the middle ones. The value with the best
 * mean over the tuning seeds wins, and one with a run that diverges is ruled out. For `time`, a value counts only if every run still meets
 * the target at its end; if none does, the one that ends closest wins. While the best value of a learning rate is at an edge, one more is
 * tried beyond it, at the ratio of the last two. `strategy-option.KEY` applies to the strategies that have that option and do not set it.
 */
import { bestFirst, metricOf } from './metrics.ts'
import { runOf } from './runs.ts'
import { withScores } from './scores.ts'
import { interval } from './statistics.ts'
import { subjectOf } from './subject.ts'
import { isComparable } from './summary.ts'
import { measureOf, reaches } from './target.ts'
import type { Choice, Experiment, RunSpec, Runs, TunedRate, Value, Variant } from './types.ts'

/** Tuning runs hold out every n-th training sample and are evaluated on those samples. */
const HOLD_OUT_EVERY = 5
/** The maximum number of learning rates outside the grid that are tried for one variant. */
const MAX_EXTRA_RATES = 6

/** A setting that tuning varies, and the values to start with. */
interface Dimension {
  name: string
  values: Value[]
}

/** Returns whether a setting is a learning rate by its name, such as `lr`, `learning_rate` or `strategy-option.outer-lr`. */
export const isRate = (name: string): boolean => /(^|[\W_])(lr|learning[_-]rate)$/.test(name)

/** @param execute - executes runs or loads their stored results */
export async function tune(experiment: Experiment, execute: (specs: RunSpec[]) => Promise<Runs>): Promise<Runs> {
  let done: Runs = { results: [], failures: [] }
  for (let specs = tuningRuns(experiment, done); specs.length > 0;) {
    const { results, failures } = await execute(specs)
    const scored = withScores(experiment, { results: [...done.results, ...results], failures: [...done.failures, ...failures] })
    done = scored.runs
    specs = tuningRuns(scored.experiment, done)
  }
  return done
}

/** Returns the next runs of {@link tune}, which all use the experiment's first delay model. @param done - all tuning runs so far */
export function tuningRuns(experiment: Experiment, done: Runs = { results: [], failures: [] }): RunSpec[] {
  if (!experiment.tune) return []
  // Tuning on the test set would bias the reported results.
  const heldOut = `${experiment.data}${experiment.data.includes('?') ? '&' : '?'}validation=${HOLD_OUT_EVERY}`
  const settings = subjectOf(experiment).readsData ? { ...experiment, data: heldOut } : experiment
  const common = { purpose: 'tune', rate: 'given', delay: experiment.delays[0]! } as const
  return experiment.strategies.flatMap(variant =>
    nextChoices(experiment, variant, done).flatMap(choice =>
      experiment.tuneSeeds.map(seed => runOf(settings, variant, { ...common, seed, ...settingOf(experiment, choice) }))
    )
  )
}

/** A model's learning rate is always tuned. A variant with a rate of its own gets the grid in proportion. */
export function dimensionsOf(experiment: Experiment, { lr = experiment.lr, vary }: Variant): Dimension[] {
  const grid = experiment.grid.map(rate => (lr === experiment.lr ? rate : rounded((rate * lr) / experiment.lr)))
  return Object.entries({ ...(subjectOf(experiment).takesRate && { lr: grid }), ...vary }).map(([name, values]) => ({ name, values }))
}

/** Returns the middle value of each setting that is varied. */
export function startingChoice(experiment: Experiment, variant: Variant): Choice {
  return Object.fromEntries(dimensionsOf(experiment, variant).map(({ name, values }) => [name, values[(values.length - 1) >> 1]!]))
}

function nextChoices(experiment: Experiment, variant: Variant, done: Runs): Choice[] {
  const [winner] = trialsOf(experiment, done, variant.label)
  const best = winner === undefined ? startingChoice(experiment, variant) : choiceOf(experiment, winner)
  for (const { name, values } of dimensionsOf(experiment, variant)) {
    const tried = triedValues(experiment, done, variant, name)
    const missing = values.filter(value => !tried.includes(value))
    if (missing.length > 0) return missing.map(value => ({ ...best, [name]: value }))
    const beyond = winner && beyondEdge(name, tried, best)
    if (beyond !== undefined && tried.length < values.length + MAX_EXTRA_RATES) return [{ ...best, [name]: beyond }]
  }
  return []
}

function triedValues(experiment: Experiment, { results, failures }: Runs, { label }: Variant, name: string): Value[] {
  const specs = [...results, ...failures].flatMap(({ spec }) => (spec.label === label ? spec : []))
  return [...new Set(specs.map(spec => choiceOf(experiment, spec)[name]!))]
}

/** Returns all tuned values by name. A run has a model's learning rate in a field of its own. */
export function choiceOf({ script }: Experiment, { lr, choice }: Pick<RunSpec, 'lr' | 'choice'>): Choice {
  return { ...(script === undefined && { lr }), ...choice }
}

function settingOf({ script }: Experiment, all: Choice): Pick<RunSpec, 'lr' | 'choice'> {
  if (script !== undefined) return { lr: 0, choice: all }
  const { lr, ...choice } = all
  return { lr: lr as number, ...(Object.keys(choice).length > 0 && { choice }) }
}

/** The settings with which every tuning run of a variant completed. */
export interface Trial extends Pick<RunSpec, 'lr' | 'choice'> {
  /** The mean of the experiment's metric. A time is absent unless every run still met the target at its end. */
  score?: number
}

/**
 * Returns a variant's trials, from the best to the worst. Trials with equal scores or without any are ordered by their final value of the
 * target's measure, so a variant that never reaches the target gets the rate with which it comes closest.
 */
export function trialsOf(experiment: Experiment, { results }: Runs, label: string): Trial[] {
  const { metric, target, tuneSeeds } = experiment
  const [main, final] = [metricOf(experiment, metric), metricOf(experiment, measureOf(target))]
  const own = results.filter(run => run.spec.label === label && isComparable(run) && run.loss !== undefined)
  const trials = [...Map.groupBy(own, ({ spec }) => JSON.stringify([spec.lr, spec.choice])).values()]
    .filter(runs => runs.length === tuneSeeds.length)
    .map(runs => {
      const { lr, choice } = runs[0]!.spec
      // A rate that is too high can touch the target early by luck, and then lose it again.
      const holds = metric !== 'time' || runs.every(({ loss, accuracy = 0, score }) => reaches({ loss: loss!, accuracy, score }, target))
      const [score, end] = [main, final].map(({ of }) => interval(runs.map(run => of(run) ?? Number.NaN)).mean)
      return { lr, ...(choice && { choice }), score: holds && !Number.isNaN(score) ? score : undefined, end: end! }
    })
  return trials.sort((a, b) => {
    const scored = Number(b.score !== undefined) - Number(a.score !== undefined)
    return scored || bestFirst(main, a.score ?? 0, b.score ?? 0) || bestFirst(final, a.end, b.end) || a.lr - b.lr
  })
}

/** Returns each variant's best settings, by label. A variant without a trial has no entry and keeps its configured ones. */
export function tunedRates(experiment: Experiment, done: Runs): Map<string, TunedRate> {
  const chosen = new Map<string, TunedRate>()
  for (const variant of experiment.strategies) {
    const [winner] = trialsOf(experiment, done, variant.label)
    if (winner === undefined) continue
    const { lr, choice } = winner
    const [beyond] = dimensionsOf(experiment, variant).flatMap(
      ({ name }) => beyondEdge(name, triedValues(experiment, done, variant, name), choiceOf(experiment, winner)) ?? []
    )
    chosen.set(variant.label, { lr, ...(choice && { choice }), ...(beyond !== undefined && { beyond }) })
  }
  return chosen
}

/** If the best value of a learning rate is the lowest or the highest one, returns the next, using the ratio of the two rates at that end. */
function beyondEdge(name: string, tried: readonly Value[], best: Choice): number | undefined {
  if (!isRate(name) || !tried.every((value): value is number => typeof value === 'number' && value > 0)) return undefined
  const rates = tried.toSorted((a, b) => a - b)
  const lr = best[name] as number
  const i = rates.indexOf(lr)
  if (i > 0 && i < rates.length - 1) return undefined
  return rounded((lr * lr) / (rates[i - 1] ?? rates[i + 1] ?? lr / 2))
}

/** Removes floating-point noise, because learning rates appear in reports and folder names. */
function rounded(rate: number): number {
  return Number(rate.toPrecision(6))
}
