import { InvalidParametersError, nearest } from '../../common/index.ts'
import { type CsvValue, formatCsv } from '../../common/text/index.ts'
import { directionOfName } from '../../experiments/score-direction.ts'
import { numberIn, type Point } from './space.ts'
import type { TrialResult } from './trial-store.ts'

/** `loss`, `accuracy`, the name of a value that a script logs or prints, or `FILE:KEY`. */
export type Metric = string

const TRAINING_LOSS = 'training loss'

/** The outcome of a trial in the last round that it took part in. */
export interface TrialRow extends Pick<TrialResult, 'job' | 'loss' | 'accuracy' | 'logged' | 'reported' | 'message'> {
  /** For a script: its last value of the sweep's metric. It is set once the trials are ranked. */
  score?: number
  /** The trial's number, from 1. */
  trial: number
  /** A trial is `pruned` if it finished a round but was not good enough for the next. */
  state: 'done' | 'pruned' | 'diverged' | 'failed'
  /** The varied flags, as a user would type them. */
  flags: string
  values: Point
  /** The number of the round, from 1. */
  round: number
  /** The length of the training at the end of that round. One of the two is set, unless a script has trained to its own end. */
  epochs?: number
  steps?: number
  /** The absolute paths of the job's run folder and of its model. */
  out?: string
  model?: string
}

export interface Ranking {
  metric: Metric
  higherIsBetter: boolean
  /** All trials, from best to worst. */
  ranked: TrialRow[]
  /** Returns a ranked trial's value of the metric. */
  resultOf(row: TrialRow): number | undefined
}

/**
 * Sorts trials from best to worst. Those without a result come last, and of the others, those that trained in more rounds come first.
 *
 * @param asked - the metric to sort by; the default is the accuracy if every result has one, and otherwise the loss
 * @throws InvalidParametersError if a result does not have that metric
 */
export function rank(rows: readonly TrialRow[], asked?: Metric, higherIsBetter?: boolean): Ranking {
  if (rows.some(({ logged }) => logged !== undefined)) return rankScripts(rows, asked, higherIsBetter)
  const measured = rows.filter(row => row.loss !== undefined)
  const haveAccuracy = measured.every(row => row.accuracy !== undefined)
  if (asked === 'accuracy' && !haveAccuracy) throw new InvalidParametersError('the model reports no accuracy; pass --metric loss')
  const metric = asked ?? (haveAccuracy ? 'accuracy' : 'loss')
  const byAccuracy = (a: TrialRow, b: TrialRow) => (metric === 'accuracy' ? b.accuracy! - a.accuracy! : 0)
  measured.sort((a, b) => b.round - a.round || byAccuracy(a, b) || a.loss! - b.loss! || a.trial - b.trial)
  const others = rows.filter(row => row.loss === undefined).sort((a, b) => a.trial - b.trial)
  const isAccuracy = metric === 'accuracy'
  return { metric, higherIsBetter: isAccuracy, ranked: [...measured, ...others], resultOf: row => (isAccuracy ? row.accuracy : row.loss) }
}

/** The default metric is the script's `job.score`, and otherwise its training loss. A trial without a finite value of it comes last. */
function rankScripts(rows: readonly TrialRow[], asked?: Metric, higherIsBetter?: boolean): Ranking {
  const reported = rows.find(row => row.reported !== undefined)?.reported
  const metric = asked ?? reported?.name ?? TRAINING_LOSS
  const names = [...new Set([TRAINING_LOSS, ...rows.flatMap(({ logged = {} }) => Object.keys(logged))])]
  if (!names.includes(metric))
    throw new InvalidParametersError(
      `the script has not logged '${metric}'${nearest(metric, names) || `; choose one of ${names.join(', ')}`}`
    )
  const scored = rows.map((row): TrialRow => {
    const score = metric === TRAINING_LOSS ? row.loss : row.logged?.[metric]
    return Number.isFinite(score) ? { ...row, score } : row
  })
  return rankByScore(
    scored,
    metric,
    higherIsBetter ?? (metric === reported?.name ? reported.higherIsBetter : directionOfName(metric) === true)
  )
}

/** Sorts trials that have their scores already. */
export function rankByScore(scored: readonly TrialRow[], metric: Metric, higherIsBetter: boolean): Ranking {
  const sign = higherIsBetter ? -1 : 1
  const measured = scored.filter(row => row.score !== undefined)
  measured.sort((a, b) => b.round - a.round || sign * (a.score! - b.score!) || a.trial - b.trial)
  const others = scored.filter(row => row.score === undefined).sort((a, b) => a.trial - b.trial)
  return { metric, higherIsBetter, ranked: [...measured, ...others], resultOf: row => row.score }
}

/** Formats trials as CSV. The columns of varied flags start with `param_`, because a flag may be called `loss` or `epochs` too. */
export function trialsCsv(rows: readonly TrialRow[]): string {
  const hasScores = rows.some(({ score }) => score !== undefined)
  return formatCsv(
    rows.map(({ trial, state, values, round, epochs, steps, loss, accuracy, score, job, out, message }) => {
      const parameters = Object.entries(values).map(([name, value]): [string, CsvValue] => [`param_${name}`, numberIn(value) ?? value])
      const outcome = Object.entries({ round, epochs, steps, loss, accuracy, ...(hasScores && { score }), job, out, message })
      return { trial, state, ...Object.fromEntries([...parameters, ...outcome.map(([name, value]) => [name, value ?? null])]) }
    })
  )
}
