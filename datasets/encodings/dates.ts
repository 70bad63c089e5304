// Parses the dates of a table and turns them into features.
import { InvalidParametersError } from '../../common/index.ts'
import { quote } from '../formats/tables/common.ts'
import type { Value } from '../formats/types.ts'
import type { UriOptions } from '../options.ts'
import { type CellRules, cleanText, isMissing } from './cleaning.ts'
import { DATE_ORDERS, type DateOrder, isShortMonth, readDate, SECONDS_PER_DAY } from './date-text.ts'

/** The positions of a date's features. The two of the time of day are optional. */
const [MONTH, DAY_OF_MONTH, WEEKDAY, TIME] = [1, 13, 14, 21]
const ORDER_ADVICE = 'pass --data-option date-order=dmy if the day comes first, mdy if the month does, or ymd if the year does'

/**
 * Gives `(seconds since 1970 − mean) / std`, one element for each month, the day of the month from −1 to 1, and one element for each
 * weekday from Monday. With `hasTime`, the sine and cosine of the time of day follow. A missing value gives zeros, and with
 * `missingIndicator` a 1 in a last element. All features are in UTC.
 */
export interface DateColumn {
  name: string
  kind: 'date'
  /** How dates such as 03/04/2024 are read. Without it, they are refused. */
  dateOrder?: DateOrder
  mean: number
  std: number
  hasTime: boolean
  missingIndicator: boolean
}

export function dateOrderOption(options: UriOptions): DateOrder | undefined {
  return options.choice('date-order', DATE_ORDERS)
}

export function dateWidth({ hasTime, missingIndicator }: DateColumn): number {
  return TIME + (hasTime ? 2 : 0) + Number(missingIndicator)
}

/** Returns the seconds since 1970, NaN for a missing value, or the end of a sentence that says why the value is no date. */
export function parseTime(value: Value, order: DateOrder | undefined, { missing }: CellRules): number | string {
  const text = isMissing(value) ? '' : cleanText(String(value))
  if (missing.has(text) || text === 'NaT') return Number.NaN
  const all = readDate(text)
  const times = [...new Set(order === undefined ? Object.values(all) : [all[order]])].filter(time => !Number.isNaN(time))
  if (times.length > 1) return `${quote(text)}, which can mean several days; ${ORDER_ADVICE}`
  if (times.length === 1 && (order !== undefined || !isShortMonth(text))) return times[0]
  return `${quote(text)}, which is not a date${order === undefined ? '' : ` in the order ${order}`}; write it as in 2024-01-31`
}

/** Like {@link parseTime}, in whole seconds. */
export function parseDate(value: Value, order: DateOrder | undefined, rules: CellRules): number | string {
  const time = parseTime(value, order, rules)
  return typeof time === 'string' ? time : Math.floor(time)
}

/**
 * Returns the only order in which all of a column's dates are valid, or undefined if the order makes no difference.
 *
 * @param choose - may settle which of several possible orders it is
 * @throws InvalidParametersError if several orders are possible, or if the dates contradict each other
 */
export function findDateOrder(
  name: string,
  values: Value[],
  choose?: (possible: DateOrder[]) => DateOrder | undefined
): DateOrder | undefined {
  let possible: DateOrder[] = [...DATE_ORDERS]
  let example: string | undefined
  for (const value of new Set(values)) {
    const text = cleanText(String(value))
    const days = readDate(text)
    // A text that is no date at all is reported later, as a bad record.
    if (new Set(Object.values(days)).size === 1) continue
    possible = possible.filter(order => !Number.isNaN(days[order]))
    example ??= text
    if (possible.length > 0) continue
    throw new InvalidParametersError(
      `column ${quote(name)} has dates in different orders, such as ${quote(text)} and those before it; write them all as in 2024-01-31`
    )
  }
  if (example === undefined) return undefined
  const order = possible.length === 1 ? possible[0] : choose?.(possible)
  if (order !== undefined) return order
  throw new InvalidParametersError(
    `the dates in column ${quote(name)}, such as ${quote(example)}, do not show their order; ${ORDER_ADVICE}`
  )
}

/** Writes the features of a date, which is given in seconds since 1970, to zeros at `offset`. */
export function writeDate(seconds: number, column: DateColumn, output: Float32Array, offset: number): void {
  if (Number.isNaN(seconds)) {
    if (column.missingIndicator) output[offset + dateWidth(column) - 1] = 1
    return
  }
  const date = new Date(1000 * seconds)
  output[offset] = (seconds - column.mean) / column.std
  output[offset + MONTH + date.getUTCMonth()] = 1
  output[offset + DAY_OF_MONTH] = (date.getUTCDate() - 16) / 15
  output[offset + WEEKDAY + ((date.getUTCDay() + 6) % 7)] = 1
  if (!column.hasTime) return
  const angle = (2 * Math.PI * (seconds % SECONDS_PER_DAY)) / SECONDS_PER_DAY
  output[offset + TIME] = Math.sin(angle)
  output[offset + TIME + 1] = Math.cos(angle)
}
