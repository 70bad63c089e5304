// Finds the length of a series' season, and the earlier rows that a seasonal baseline repeats.
import { SECONDS_PER_DAY } from '../encodings/date-text.ts'
import { type Selection, sourceId } from '../selection.ts'
import type { TimeAxis } from '../types.ts'
import type { RowLinks } from './axis.ts'
import type { RowOrder } from './order.ts'

export const MAX_SEASON = 100_000
/** The season is measured on the last training rows of a few series. */
const [MEASURED_SERIES, MEASURED_ROWS] = [20, 5000]
/** Without a calendar, seasons of up to this many rows are tried. */
const MAX_SEARCHED_SEASON = 400

/**
 * Returns the number of rows after which the training targets repeat best, or undefined if they have no season. With dates, that is a day,
 * a week or a year. Otherwise, it is the first distance at which the targets are far more alike than at a shorter one.
 */
export function findSeason(order: RowOrder, training: Selection, axis: TimeAxis | undefined): number | undefined {
  const runs = lastRuns(order, training)
  const longest = runs.reduce((max, run) => Math.max(max, run.length), 0)
  if (axis?.step !== undefined && axis.form !== 'number') {
    const { step } = axis
    // An offset may move the dates by a day, so any five days of the week count as business days.
    const weekdays = new Set(runs.flat().map(id => Math.floor(order.places[id] / SECONDS_PER_DAY) % 7))
    const days = step === SECONDS_PER_DAY && weekdays.size === 5 ? [5, 261] : [1, 7, 365.25]
    const seasons = days.map(days => Math.round((days * SECONDS_PER_DAY) / step)).filter(rows => rows > 1 && rows < longest)
    const errors = seasons.map(season => seasonalError(runs, order.targets, season))
    if (seasons.length > 0) return seasons[errors.indexOf(Math.min(...errors))]
  }
  const tried = Math.min(MAX_SEARCHED_SEASON, Math.floor(longest / 2))
  const errors = Array.from({ length: tried }, (_, i) => seasonalError(runs, order.targets, i + 1))
  const index = errors.findIndex((error, i) => error <= errors[i + 1] && 2 * error < Math.max(...errors.slice(0, i)))
  return index < 0 ? undefined : index + 1
}

/**
 * Returns, for each window and each step of its horizon, the latest known row that lies a whole number of seasons before that step. Where
 * the series does not reach back that far, it is the window's last row.
 */
export function seasonalRows(ends: Uint32Array, { previous }: RowLinks, season: number, horizon: number): Uint32Array {
  const rows = new Uint32Array(ends.length * horizon)
  for (const [i, end] of ends.entries()) {
    const own = rows.subarray(i * horizon, (i + 1) * horizon).fill(end)
    for (let back = 0, id = end; back < season && id >= 0; back++, id = previous[id]) {
      for (let step = season - back - 1; step < horizon; step += season) own[step] = id
    }
  }
  return rows
}

/** Returns the ids of the last training rows of the first few series, the latest first. */
function lastRuns({ ends, links: { previous }, series }: RowOrder, training: Selection): number[][] {
  const isTrained = new Uint8Array(series.length)
  for (let i = 0; i < training.count; i++) isTrained[sourceId(training, i)] = 1
  return ends.slice(0, MEASURED_SERIES).map(end => {
    const run: number[] = []
    for (let id = end; id >= 0 && run.length < MEASURED_ROWS; id = previous[id]) if (isTrained[id]) run.push(id)
    return run
  })
}

/** Returns the mean distance between the targets of rows that are `season` apart. It is rounded, so that its last bits decide nothing. */
function seasonalError(runs: number[][], targets: Float64Array[], season: number): number {
  let [sum, count] = [0, 0]
  for (const values of targets) {
    for (const run of runs) {
      for (let i = season; i < run.length; i++) {
        const error = Math.abs(values[run[i]] - values[run[i - season]])
        if (!Number.isFinite(error)) continue
        sum += error
        count++
      }
    }
  }
  return count === 0 ? Number.POSITIVE_INFINITY : Math.fround(sum / count)
}
