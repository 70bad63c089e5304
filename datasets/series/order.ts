// Puts the rows of a table in the order of their series and times.
import { InvalidParametersError } from '../../common/index.ts'
import { type CellRules, cleanNumber } from '../encodings/cleaning.ts'
import { quote } from '../formats/tables/common.ts'
import type { IndexContext } from '../formats/types.ts'
import { type IndexedSplit, openSource } from '../records/find-splits.ts'
import { SelectedRecords } from '../records/selected-records.ts'
import { groupKeys, readKeys, timeKeys } from '../records/split-by-column.ts'
import { selectAll } from '../selection.ts'
import type { TimeAxis, Windows } from '../types.ts'
import { measureAxis, type RowLinks } from './axis.ts'
import { separateRepeatedHours } from './daylight-saving.ts'

export interface RowOrder {
  links: RowLinks
  /** The key of each row's series. */
  series: Float64Array
  /** The id of each series' last row, not counting those in `future`. */
  ends: number[]
  /** Each row's time or, without a column of times, its position in its series as a fraction. It is NaN for a bad or future row. */
  places: Float64Array
  axis?: TimeAxis
  /** The values of each target. */
  targets: Float64Array[]
  /** The rows that end a series and whose targets are not known yet. */
  future: number[]
  /** The other rows that lack a target. */
  incomplete: number[]
  describe(id: number): string
}

/** The columns that a forecast predicts, and what their cells mean. */
export interface Targets {
  names: string[]
  rules: CellRules
}

/** Opens some columns of all rows of a split for the duration of `use`. */
export async function withColumns<T>(
  split: IndexedSplit,
  names: string[],
  { storage, signal }: IndexContext,
  use: (records: SelectedRecords) => Promise<T>
): Promise<T> {
  const absent = names.find(name => split.index.fields.every(field => field.name !== name))
  if (absent !== undefined) throw new InvalidParametersError(`the test data has no column ${quote(absent)}`)
  const source = await openSource(split, storage, names, true)
  try {
    return await use(new SelectedRecords(source, selectAll(split.index.count), signal))
  } finally {
    await source.close()
  }
}

/** Returns the key of each row's series. */
export async function readSeries(name: string | undefined, records: SelectedRecords, context: IndexContext): Promise<Float64Array> {
  return name === undefined ? new Float64Array(records.count) : await readKeys(name, 'names the series', groupKeys, records, context)
}

/** Returns the ids of the rows that have a series and a time, sorted by both. */
export function sortRows(series: Float64Array, times: Float64Array): Uint32Array {
  const rows = Uint32Array.from(times.keys()).filter(id => !Number.isNaN(series[id] + times[id]))
  return rows.sort((a, b) => series[a] - series[b] || times[a] - times[b] || a - b)
}

/**
 * Reports unsorted times and gaps. It takes about 50 bytes of memory per row, and 8 more for each target.
 *
 * @throws InvalidParametersError if two rows of a series have the same time, or if the rows do not have the step of `windows.axis`
 */
export function orderRows(windows: Windows, targets: Targets, split: IndexedSplit, context: IndexContext): Promise<RowOrder> {
  const { time } = windows
  const names = [...new Set([time, windows.series, ...targets.names])].filter(name => name !== undefined)
  return withColumns(split, names, context, async records => {
    const describe = (id: number) => records.describe(id)
    const series = await readSeries(windows.series, records, context)
    const reading = time === undefined ? undefined : await timeKeys(time, "'time'", records, context, windows.axis)
    const times = reading ? await readKeys(time!, 'orders the rows', reading.keysOf, records, context) : series.map((_, id) => id)
    let rows = sortRows(series, times)
    const isCalendar = reading !== undefined && !['number', 'clock'].includes(reading.spelling.form)
    const knowsSummerTime = reading !== undefined && context.useNewTableRule?.(3) !== false
    const repeated = isCalendar && knowsSummerTime ? separateRepeatedHours(rows, series, times) : undefined
    if (repeated !== undefined) {
      context.note(`${quote(time!)} repeats the hour of ${describe(repeated)}, which is taken for the end of daylight saving time`)
      rows = sortRows(series, times)
    }
    const { values, isMissing } = await readTargets(targets, records)
    const isFuture = findFutureRows(rows, series, isMissing)
    const past = rows.filter(id => !isFuture[id])
    const order: RowOrder = {
      ...linkRows(past, series),
      targets: values,
      future: Array.from(rows.filter(id => isFuture[id])),
      incomplete: Array.from(past.filter(id => isMissing[id])),
      describe
    }
    if (reading === undefined) return order
    const axis = measureAxis(windows, { links: order.links, times, spelling: reading.spelling, describe }, context, knowsSummerTime)
    return { ...order, axis, places: order.places.map((place, id) => (Number.isNaN(place) ? place : times[id])) }
  })
}

/** A word among the numbers gives NaN, but is not missing. It is reported as a bad record. */
async function readTargets({ names, rules }: Targets, records: SelectedRecords) {
  const values = names.map(() => new Float64Array(records.count))
  const isMissing = new Uint8Array(records.count)
  for await (const { ids, columns } of names.length === 0 ? [] : records.scan(names)) {
    for (const [k, name] of names.entries()) {
      for (const [i, id] of ids.entries()) {
        const value = cleanNumber(columns[name][i], rules)
        values[k][id] = typeof value === 'number' ? value : Number.NaN
        if (Number.isNaN(value)) isMissing[id] = 1
      }
    }
  }
  return { values, isMissing }
}

/** Marks the rows of each series that follow the last one with all its targets. */
function findFutureRows(rows: Uint32Array, series: Float64Array, isMissing: Uint8Array): Uint8Array {
  const isFuture = new Uint8Array(series.length)
  for (let i = rows.length - 1; i >= 0; i--) {
    const isLast = series[rows[i + 1]] !== series[rows[i]]
    if (isMissing[rows[i]] && (isLast || isFuture[rows[i + 1]])) isFuture[rows[i]] = 1
  }
  return isFuture
}

/** @param rows - the ids of the valid rows, sorted by series and time */
function linkRows(rows: Uint32Array, groups: Float64Array): Pick<RowOrder, 'links' | 'series' | 'ends' | 'places'> {
  const [previous, next] = [new Int32Array(groups.length).fill(-1), new Int32Array(groups.length).fill(-1)]
  const places = new Float64Array(groups.length).fill(Number.NaN)
  const ends: number[] = []
  for (let start = 0, i = 0; i < rows.length; i++) {
    if (i + 1 < rows.length && groups[rows[i + 1]] === groups[rows[i]]) {
      next[rows[i]] = rows[i + 1]
      previous[rows[i + 1]] = rows[i]
      continue
    }
    for (let k = start; k <= i; k++) places[rows[k]] = (k + 1 - start) / (i + 1 - start)
    ends.push(rows[i])
    start = i + 1
  }
  return { links: { previous, next }, series: groups, ends, places }
}
