// Parses the dates of a table and turns them into features.
import { InvalidParametersError } from '../../common/index.ts'
import { quote } from '../formats/tables/common.ts'
import type { Value } from '../formats/types.ts'
import type { UriOptions } from '../options.ts'
import { type CellRules, cleanText, isMissing } from './cleaning.ts'

export const SECONDS_PER_DAY = 86_400
/** The positions of a date's features. The two of the time of day are optional. */
const [MONTH, DAY_OF_MONTH, WEEKDAY, TIME] = [1, 13, 14, 21]
const ORDERS = ['dmy', 'mdy', 'ymd'] as const
const MONTHS = 'january february march april may june july august september october november december'.split(' ')
const DATE_AND_TIME = /^(.+?)(?:(?:T|,? +)(\d\d?):(\d\d)(?::(\d\d)(?:[.,]\d+)?)? ?([ap]m)? ?(?:Z|UTC|GMT|([-+])(\d\d):?(\d\d)?)?)?$/i
/** As in POSIX, a year of two digits below this is in the 21st century. */
const CENTURY_PIVOT = 69

export type DateOrder = (typeof ORDERS)[number]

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
  return options.choice('date-order', ORDERS)
}

export function dateWidth({ hasTime, missingIndicator }: DateColumn): number {
  return TIME + (hasTime ? 2 : 0) + Number(missingIndicator)
}

/** Returns the start of a day in seconds since 1970, or NaN if there is no such day. */
function dayOf(year: string, month: number, day: string): number {
  if (!/^(\d\d|[1-9]\d{3})$/.test(year) || !/^\d\d?$/.test(day)) return Number.NaN
  const century = year.length === 4 ? 0 : Number(year) < CENTURY_PIVOT ? 2000 : 1900
  const date = new Date(Date.UTC(century + Number(year), month - 1, Number(day)))
  return date.getUTCMonth() === month - 1 ? date.getTime() / 1000 : Number.NaN
}

/** Returns the day that a text means in each order of its parts. A text that shows its own order gives the same day for all. */
function readings(text: string): Record<DateOrder, number> {
  const parts = /^(\d{4})(\d\d)(\d\d)$/.exec(text)?.slice(1) ?? text.toLowerCase().split(/[-/., ]+/)
  const always = (day: number) => ({ dmy: day, mdy: day, ymd: day })
  if (parts.length !== 3) return always(Number.NaN)
  const monthOf = (part: string) =>
    /^\d\d?$/.test(part) ? Number(part) : part.length < 3 ? Number.NaN : MONTHS.findIndex(name => name.startsWith(part)) + 1
  const [a, b, c] = parts
  const days = { dmy: dayOf(c, monthOf(b), a), mdy: dayOf(c, monthOf(a), b), ymd: dayOf(a, monthOf(b), c) }
  if (/^\d{4}$/.test(a)) return always(days.ymd)
  if (/^[a-z]/.test(a)) return always(days.mdy)
  return /^[a-z]/.test(b) && c.length === 4 ? always(days.dmy) : days
}

/** Returns the whole seconds since 1970, NaN for a missing value, or the end of a sentence that says why the value is no date. */
export function parseDate(value: Value, order: DateOrder | undefined, { missing }: CellRules): number | string {
  const text = isMissing(value) ? '' : cleanText(String(value))
  if (missing.has(text) || text === 'NaT') return Number.NaN
  const [, date = '', hours = '0', minutes = '0', seconds = '0', half, sign, zoneHours = '0', zoneMinutes = '0'] = splitTime(text)
  const all = readings(date)
  const days = [...new Set(order === undefined ? Object.values(all) : [all[order]])].filter(day => !Number.isNaN(day))
  if (days.length > 1) return `${quote(text)}, which can mean several days; ${ORDER_ADVICE}`
  const isTime = Number(hours) <= (half === undefined ? 23 : 12) && Number(minutes) < 60 && Number(seconds) < 60
  if (days.length === 0 || !isTime) {
    return `${quote(text)}, which is not a date${order === undefined ? '' : ` in the order ${order}`}; write it as in 2024-01-31`
  }
  const hour = half === undefined ? Number(hours) : (Number(hours) % 12) + (half.toLowerCase() === 'pm' ? 12 : 0)
  const zone = (sign === '-' ? -60 : 60) * (60 * Number(zoneHours) + Number(zoneMinutes))
  return days[0] + 3600 * hour + 60 * Number(minutes) + Number(seconds) - zone
}

const ORDER_ADVICE = 'pass --data-option date-order=dmy if the day comes first, mdy if the month does, or ymd if the year does'

function splitTime(text: string): (string | undefined)[] {
  return (text.length <= 100 && DATE_AND_TIME.exec(text)) || []
}

/**
 * Returns the only order in which all of a column's dates are valid, or undefined if the order makes no difference.
 *
 * @throws InvalidParametersError if several orders are possible, or if the dates contradict each other
 */
export function findDateOrder(name: string, values: Value[]): DateOrder | undefined {
  let possible: DateOrder[] = [...ORDERS]
  let example: string | undefined
  for (const value of new Set(values)) {
    const text = cleanText(String(value))
    const days = readings(splitTime(text)[1] ?? '')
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
  if (possible.length === 1) return possible[0]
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
