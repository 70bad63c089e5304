// Finds the column that holds the times of a series if the option `time` does not name one.
import { InvalidParametersError } from '../../common/index.ts'
import { dateOrderOption } from '../encodings/dates.ts'
import { quote } from '../formats/tables/common.ts'
import type { Field, IndexContext, Value } from '../formats/types.ts'
import type { IndexedSplit } from '../records/find-splits.ts'
import { readKeys } from '../records/split-by-column.ts'
import { findSpelling, sampleTimes, timeOf } from '../records/time-spelling.ts'
import type { TimeSpelling } from '../types.ts'
import { separateRepeatedHours } from './daylight-saving.ts'
import { readSeries, sortRows, withColumns } from './order.ts'

/** Plain numbers are times only in a column with such a name, and only if the rows are sorted by them. */
const TIME_NAME = /^(time|time.?stamp|date|date.?time|year|quarter|month|week|day|hour|period|unix.?(time)?)$/i
/** This many values show that a column holds no times, which is true of most. */
const GLANCED_VALUES = 20

/** A column of times, and how they run in each series of the file. */
export interface TimeColumn {
  name: string
  /** Whether they are plain numbers. */
  isNumber: boolean
  isAscending: boolean
  isDescending: boolean
  /** Whether it gives every row a place of its own in its series. */
  isUnique: boolean
}

/**
 * Returns the columns among `fields` that hold times.
 *
 * @throws InvalidParametersError if the dates of a column can be read in several ways, and the file is not in order in all of them
 */
export function findTimeColumns(fields: Field[], series: string | undefined, split: IndexedSplit, context: IndexContext) {
  const names = fields.filter(({ type }) => type === 'number' || type === 'string').map(field => field.name)
  // Bad rows are reported when the chosen column is read.
  const quiet: IndexContext = { ...context, bad() {} }
  return withColumns(split, [...new Set([...names, series ?? []].flat())], context, async records => {
    const { columns } = await records.sample(names, GLANCED_VALUES)
    const groups = await readSeries(series, records, quiet)
    const found: TimeColumn[] = []
    for (const name of names.filter(name => mayHoldTimes(name, Array.from(columns[name])))) {
      const inspect = async (spelling: TimeSpelling): Promise<TimeColumn> => {
        const times = await readKeys(name, '', values => Array.from(values, value => timeOf(value, spelling)), records, quiet)
        if (spelling.form !== 'number') separateRepeatedHours(sortRows(groups, times), groups, times)
        return { name, isNumber: spelling.form === 'number', ...directionOf(groups, times) }
      }
      const sample = await sampleTimes(name, records)
      let spelling: TimeSpelling | undefined
      try {
        spelling = findSpelling(name, sample, { given: dateOrderOption(context.options) })
      } catch (error) {
        if (!(error instanceof InvalidParametersError)) throw error
        // If the file is in order whichever part is the day, the dates are not needed.
        const readings = [await inspect({ form: 'date', dateOrder: 'dmy' }), await inspect({ form: 'date', dateOrder: 'mdy' })]
        if (readings.some(reading => reading.isAscending)) continue
        error.message += `; if they do not order the rows, pass --data-option ignore=${name}`
        throw error
      }
      if (spelling === undefined || (spelling.form === 'number' && !TIME_NAME.test(name))) continue
      const column = await inspect(spelling)
      const isSorted = column.isAscending || column.isDescending
      const isConstant = column.isAscending && column.isDescending
      if (!isConstant && (isSorted || !['number', 'clock'].includes(spelling.form))) found.push(column)
    }
    return found
  })
}

/**
 * Returns the column to order the rows by, or undefined if the order of the file stands.
 *
 * @throws InvalidParametersError if the rows are out of order, and no single column can order them
 */
export function chooseTimeColumn(all: TimeColumn[]): string | undefined {
  // A column such as `year` may ascend although the dates within each year do not.
  const columns = all.some(column => !column.isNumber) ? all.filter(column => !column.isNumber || column.isUnique) : all
  const ascending = columns.filter(column => column.isAscending)
  const descending = columns.filter(column => column.isDescending)
  if (columns.length === 0 || ascending.length > 0) return ascending.find(column => column.isUnique)?.name
  const chosen = (descending.length > 0 ? descending : columns.length === 1 ? columns : []).find(column => column.isUnique)
  if (chosen !== undefined) return chosen.name
  const { name, isUnique } = descending[0] ?? columns[0]
  const advice = isUnique
    ? `name the column of times, as in --data-option time=${name}`
    : 'if the table has several series, name their column with --data-option series=COLUMN, and otherwise put the oldest row first'
  throw new InvalidParametersError(
    `the rows are not in the order of ${quote(name)}${isUnique ? '' : ', which has repeated or missing times'}; ${advice}; ` +
      `--data-option ignore=${name} keeps the order of the file`
  )
}

function mayHoldTimes(name: string, values: Value[]): boolean {
  const present = values.filter(value => value !== null && !Number.isNaN(value))
  const isDate = (given: 'dmy' | 'mdy' | 'ymd') => {
    const spelling = findSpelling(name, present, { given })
    if (spelling === undefined || spelling.form === 'number') return false
    return 2 * present.filter(value => Number.isFinite(timeOf(value, spelling))).length > present.length
  }
  return TIME_NAME.test(name) || isDate('dmy') || isDate('mdy') || isDate('ymd')
}

function directionOf(series: Float64Array, times: Float64Array): Omit<TimeColumn, 'name' | 'isNumber'> {
  const rows = sortRows(series, times)
  const isUnique =
    rows.length === times.length && rows.every((id, i) => series[id] !== series[rows[i + 1]] || times[id] !== times[rows[i + 1]])
  const latest = new Map<number, number>()
  let [isAscending, isDescending] = [true, true]
  for (const id of rows.sort()) {
    const before = latest.get(series[id]) ?? times[id]
    isAscending &&= times[id] >= before
    isDescending &&= times[id] <= before
    latest.set(series[id], times[id])
  }
  return { isAscending, isDescending, isUnique }
}
