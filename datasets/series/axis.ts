// Measures the step of a series' times, finds their gaps, and compares the step with a model's.
import { InvalidParametersError } from '../../common/index.ts'
import { SECONDS_PER_DAY } from '../encodings/date-text.ts'
import { counted, quote } from '../formats/tables/common.ts'
import type { IndexContext } from '../formats/types.ts'
import { isSameInterval, median } from '../records/time-spelling.ts'
import type { TimeAxis, TimeSpelling, Windows } from '../types.ts'
import { skipsSummerHour } from './daylight-saving.ts'

/** An interval this many times the median one is a gap. Months differ in length, but never by that much. */
const GAP_FACTOR = 1.5
/** Fewer intervals than this may all be gaps, such as a weekend. */
const MIN_INTERVALS_TO_REFUSE = 3
const UNITS = { year: 365.25, month: 365.25 / 12, week: 7, day: 1, hour: 1 / 24, minute: 1 / 1440 }

/** The id of the row before and after each row, or −1 where a window must end. */
export interface RowLinks {
  previous: Int32Array
  next: Int32Array
}

/** The rows of a source in the order of their times. */
export interface TimedRows {
  links: RowLinks
  times: Float64Array
  spelling: TimeSpelling
  describe(id: number): string
}

/**
 * Returns the axis of the rows, and notes what is unusual about it. It removes the links across gaps if the windows should end there.
 *
 * @param windows - its `axis` is that of the training data, if these rows are others
 * @throws InvalidParametersError if two rows of a series have the same time, or if the rows have another step than the training data
 */
export function measureAxis(windows: Windows, rows: TimedRows, { note }: IndexContext, knowsSummerTime: boolean): TimeAxis {
  const { links, times, spelling, describe } = rows
  const { previous, next } = links
  const column = quote(windows.time!)
  const linked = Uint32Array.from(next.keys()).filter(id => next[id] >= 0)
  const intervalAfter = (id: number): number => times[next[id]] - times[id]
  const repeated = linked.find(id => intervalAfter(id) === 0)
  if (repeated !== undefined) {
    const advice = windows.series
      ? 'keep one of them'
      : 'if the table has several series, name their column with --data-option series=COLUMN'
    throw new InvalidParametersError(`${describe(repeated)} and ${describe(next[repeated])} have the same ${column}; ${advice}`)
  }
  const intervals = Float64Array.from(linked, intervalAfter)
  const usual = median(intervals)
  const isRegular = 2 * intervals.filter(interval => isSameInterval(interval, usual)).length > intervals.length
  const axis: TimeAxis = { ...spelling, ...(isRegular && { step: Number(usual.toPrecision(usual < 1 ? 3 : 9)) }) }
  if (windows.axis !== undefined && intervals.length > 0) compareSteps(windows.axis, spelling, intervals, `the rows of ${column}`, note)

  const isSummerTime = (id: number) => knowsSummerTime && spelling.form !== 'number' && skipsSummerHour(times[id], times[next[id]], usual)
  const long = linked.filter(id => intervalAfter(id) > GAP_FACTOR * usual)
  const [gaps, change] = [long.filter(id => !isSummerTime(id)), long.find(isSummerTime)]
  if (change !== undefined) note(`${column} skips an hour after ${describe(change)}, which is taken for the start of daylight saving time`)
  const unsorted = linked.filter(id => next[id] < id)
  if (knowsSummerTime && spelling.form === 'clock' && unsorted.length === 1 && gaps.includes(unsorted[0])) {
    throw new InvalidParametersError(
      `${column} has only times of day, and passes midnight at ${describe(unsorted[0])}; add the dates to it`
    )
  }
  if (unsorted.length > 1 && unsorted.length === linked.length) note(`the newest row comes first, so the rows are sorted by ${column}`)
  else if (unsorted.length > 0) note(`the rows are out of order at ${counted(unsorted.length, 'place')}, so they are sorted by ${column}`)
  if (gaps.length === 0) return axis
  const effect = windows.splitsAtGaps ? 'no window spans one' : 'windows span them unless you pass --data-option gaps=split'
  note(`${column} has ${counted(gaps.length, 'gap')}, such as the one after ${describe(gaps[0])}; ${effect}`)
  for (const id of windows.splitsAtGaps ? gaps : []) {
    previous[next[id]] = -1
    next[id] = -1
  }
  return axis
}

/** Describes an interval, as in `3 months`. Times that are plain numbers have no unit. */
export function describeStep(step: number, { form }: TimeSpelling): string {
  if (form === 'number') return String(Number(step.toPrecision(6)))
  for (const [unit, days] of Object.entries(UNITS)) {
    const count = step / (days * SECONDS_PER_DAY)
    // Months and years vary in length.
    const tolerance = days > UNITS.week ? 0.04 : 0.001
    if (Math.abs(count / Math.round(count) - 1) < tolerance) return counted(Math.round(count), unit)
  }
  return counted(Number(step.toPrecision(3)), 'second')
}

function compareSteps(trained: TimeAxis, spelling: TimeSpelling, intervals: Float64Array, rows: string, note: IndexContext['note']): void {
  const { step } = trained
  if (step === undefined) return
  const found = `${rows} are ${describeStep(median(intervals), spelling)} apart`
  const expected = `those of the training data are ${describeStep(step, trained)} apart`
  if ((trained.form === 'number') !== (spelling.form === 'number')) {
    note(`${found}, and ${expected}; numbers cannot be compared with dates, so check that these steps are the same`)
    return
  }
  if (4 * intervals.filter(interval => isSameInterval(interval, step)).length >= intervals.length) return
  if (intervals.length < MIN_INTERVALS_TO_REFUSE) note(`${found}, but ${expected}`)
  else throw new InvalidParametersError(`${found}, but ${expected}; resample the rows, or train a model on rows with this step`)
}
