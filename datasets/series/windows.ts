// Chooses and reads the windows of a time series. A window is known by its last input row, so a split's selection lists those rows.
import { InvalidParametersError } from '../../common/index.ts'
import { counted } from '../formats/tables/common.ts'
import type { IndexContext } from '../formats/types.ts'
import type { EncodedBatch } from '../records/batch-encoder.ts'
import { type Selection, sourceId } from '../selection.ts'
import type { DataBatch, Tensor, Windows } from '../types.ts'
import type { RowLinks } from './axis.ts'
import type { RowOrder } from './order.ts'

const [OWN, CONTEXT] = [1, 2]

/**
 * Returns the windows whose rows, including those of the horizon, all belong to `rows`.
 *
 * @param context - further rows that a window may contain, but not end with
 */
export function selectWindows(rows: Selection, { previous, next }: RowLinks, windows: Windows, context?: Selection): Selection {
  const { length, horizon = 0 } = windows
  const isSelected = new Uint8Array(next.length)
  for (let i = 0; i < (context?.count ?? 0); i++) isSelected[sourceId(context!, i)] = CONTEXT
  for (let i = 0; i < rows.count; i++) isSelected[sourceId(rows, i)] = OWN
  const ends: number[] = []
  for (let first = 0; first < next.length; first++) {
    if (!isSelected[first] || isSelected[previous[first]]) continue
    const run: number[] = []
    for (let id = first; isSelected[id]; id = next[id]) run.push(id)
    for (let i = length - 1; i < run.length - horizon; i++) if (isSelected[run[i]] === OWN) ends.push(run[i])
  }
  return { count: ends.length, ids: Uint32Array.from(ends).sort(), except: false }
}

/** Returns the window at the end of each series, from which the time after the data is forecast. */
export function selectLastWindows(rows: Selection, order: RowOrder, { length }: Windows, { note }: IndexContext): Selection {
  const { links, ends, future, series } = order
  const last = new Set(ends)
  const ids = selectWindows(rows, links, { length }).ids.filter(id => last.has(id))
  const all = new Set([...ends, ...future].map(id => series[id])).size
  const short = all - ids.length
  if (short > 0 && ids.length > 0)
    note(`${short} of ${all} series get no forecast, because they do not end with ${length} consecutive rows`)
  return { count: ids.length, ids, except: false }
}

/** Counts the series that have rows in a split, and those of them that have no window there. */
export function countSeries(rows: Selection, windows: Selection, { series }: RowOrder): { all: number; unused: number } {
  const [all, used] = [rows, windows].map(selection => {
    const seen = new Set<number>()
    for (let i = 0; i < selection.count; i++) seen.add(series[sourceId(selection, i)])
    return seen.size
  })
  return { all, unused: all - used }
}

/** @param what - names the rows, as in `the test split of 'sales.csv'` */
export function noWindowError(what: string, rows: number, needed: number, advice: string): InvalidParametersError {
  return new InvalidParametersError(
    `a window needs ${needed} consecutive rows of one series, and ${what} has no such run among its ${counted(rows, 'row')}; ${advice}`
  )
}

/** Returns the rows of each window in order: its inputs, and then `horizon` rows that follow them. */
export function rowsOfWindows(ends: Uint32Array, { previous, next }: RowLinks, length: number, horizon: number): Uint32Array {
  const size = length + horizon
  const rows = new Uint32Array(ends.length * size)
  for (const [i, end] of ends.entries()) {
    const last = i * size + length - 1
    rows[last] = end
    for (let k = 1; k < length; k++) rows[last - k] = previous[rows[last - k + 1]]
    for (let k = 1; k <= horizon; k++) rows[last + k] = next[rows[last + k - 1]]
  }
  return rows
}

/**
 * Joins the encoded rows of {@link rowsOfWindows} into one sample per window.
 *
 * @param size - the number of rows per window, which lacks those of the horizon if the data has no labels
 */
export function joinRows(rows: EncodedBatch, size: number, windows: Windows): Pick<DataBatch, 'inputs' | 'labels' | 'baseline'> {
  const { length, horizon } = windows
  const count = rows.labels.shape[0] / size
  const pick = ({ data, shape }: Tensor, offsets: number[], sampleShape: number[]): Tensor => {
    const width = data.length / shape[0]
    const picked = new (data.constructor as Float32ArrayConstructor)(count * offsets.length * width)
    for (let i = 0; i < count * offsets.length; i++) {
      const row = Math.floor(i / offsets.length) * size + offsets[i % offsets.length]
      picked.set(data.subarray(row * width, (row + 1) * width), i * width)
    }
    return { data: picked, shape: [count, ...sampleShape] }
  }
  const past = Array.from({ length }, (_, k) => k)
  const inputs = Object.entries(rows.inputs).map(([name, tensor]) => [name, pick(tensor, past, [length, ...tensor.shape.slice(1)])])
  const labelsAt = (offsets: number[]): Tensor => pick(rows.labels, offsets, labelShapeOf(rows.labels.shape.slice(1), windows))
  const repeated = labelsAt(new Array<number>(horizon ?? 1).fill(length - 1))
  if (size === length) return { inputs: Object.fromEntries(inputs), labels: repeated }
  const future = Array.from({ length: size - length }, (_, k) => length + k)
  return { inputs: Object.fromEntries(inputs), labels: labelsAt(future), baseline: repeated.data as Float32Array }
}

/** Returns the shape of a window's labels, given that of one row. A forecast lists all targets of its first step, and then the next. */
export function labelShapeOf(row: number[], { horizon = 1 }: Windows): number[] {
  return horizon === 1 ? row : [horizon * (row[0] ?? 1)]
}
