// Finds out how a column writes its times, and turns them into numbers that can be compared.
import { InvalidParametersError } from '../../common/index.ts'
import { type CellRules, cellRules, cleanNumber, cleanText, isMissing } from '../encodings/cleaning.ts'
import { type DateOrder, isShortMonth, readDate, SECONDS_PER_DAY } from '../encodings/date-text.ts'
import { findDateOrder, parseTime } from '../encodings/dates.ts'
import { quote } from '../formats/tables/common.ts'
import type { Value } from '../formats/types.ts'
import type { TimeSpelling } from '../types.ts'
import type { SelectedRecords } from './selected-records.ts'

/** The number of times from which the spelling is derived. */
const SAMPLED_TIMES = 10_000
/** Intervals that differ by less than this factor count as equal, as months of 28 and 31 days do. */
const SAME_INTERVAL = 1.2
/** Numbers are taken for dates only in these years. */
const [EARLIEST, LATEST] = [1700, 2200].map(year => Date.UTC(year, 0) / 1000)
const RULES = { '.': cellRules()(''), ',': { ...cellRules()(''), decimal: ',' } } satisfies Record<string, CellRules>
const CLOCK = /^(?:(\d+) days?,? )?(\d+):(\d\d)(?::(\d\d))?([.,]\d+)?(?: ?([ap])m)?$/i

/** The ways in which a number spells a date, in order of preference. Each gives the digits after the point, and a rewrite as text. */
const NUMBER_FORMS: Record<string, [decimals: number, pattern: RegExp, text: string]> = {
  yyyymmdd: [0, /^(\d{8})$/, '$1'],
  yyyymmddhh: [0, /^(\d{8})((?:\d\d){1,3})$/, '$1T$2'],
  yyyymm: [0, /^(\d{4})(\d\d)$/, '$1-$2'],
  yymmdd: [0, /^(\d\d)(\d\d)(\d\d)$/, '20$1-$2-$3'],
  yyyyww: [0, /^(\d{4})(\d\d)$/, '$1-W$2'],
  yyyyddd: [0, /^(\d{4})(\d{3})$/, '$1-$2'],
  nnnnyyyy: [0, /^(\d\d?)(\d\d)(\d{4})$/, '$1/$2/$3'],
  mmyyyy: [0, /^(\d\d?)(\d{4})$/, '$2-$1'],
  'mm.yyyy': [4, /^(\d\d?)\.(\d{4})$/, '$2-$1'],
  'yyyy.mm': [2, /^(\d{4})\.(\d\d)$/, '$1-$2']
}
/** Numbers in the other forms are dates only if they are not evenly spaced as they stand. */
const USUAL_FORMS = ['yyyymmdd', 'yyyymmddhh', 'yyyymm']

/** The order of day and month that the user has given, and the spelling of a model's training data. */
interface Known {
  given?: DateOrder | undefined
  trained?: TimeSpelling | undefined
}

/** Returns the different values in a sample of a column, without missing ones. */
export async function sampleTimes(name: string, records: SelectedRecords): Promise<Value[]> {
  const values = new Set(Array.from((await records.sample([name], SAMPLED_TIMES)).columns[name]))
  return [...values].filter(value => !isMissing(cleanNumber(value, RULES['.'])))
}

/**
 * Chooses the spelling that fits a column's values. If several do, the one that spaces them most evenly wins.
 *
 * @returns undefined if the values are neither numbers nor times
 * @throws InvalidParametersError if dates can be read in several ways
 */
export function findSpelling(name: string, values: Value[], known: Known): TimeSpelling | undefined {
  const isMost = (spelling: TimeSpelling) => 2 * values.filter(value => Number.isFinite(timeOf(value, spelling))).length >= values.length
  for (const decimal of ['.', ','] as const) {
    const numbers = values.map(value => cleanNumber(value, RULES[decimal]))
    if (!numbers.every(number => typeof number === 'number')) continue
    const spelling = findNumberSpelling(name, numbers, known)
    return decimal === ',' ? { ...spelling, decimal } : spelling
  }
  if (isMost({ form: 'clock' })) return { form: 'clock' }
  const texts = values.map(value => cleanText(String(value)))
  const dates = dateSpelling(name, 'date', texts, known)
  if (texts.some(text => Number.isFinite(timeOf(text, dates)))) return dates
  // The stray words among the numbers are reported as bad records.
  const numbers = values.map(value => cleanNumber(value, RULES['.'])).filter(number => typeof number === 'number')
  return isMost({ form: 'number' }) ? findNumberSpelling(name, numbers, known) : undefined
}

/** Returns a time as a number, which is in seconds unless the form is `number`. A text in its place says what is wrong with the value. */
export function timeOf(value: Value, { form, dateOrder, decimal }: TimeSpelling): number | string {
  const rules = RULES[decimal ?? '.']
  if (form === 'date') return parseTime(value, dateOrder, rules)
  const number = cleanNumber(value, rules)
  if (isMissing(number)) return Number.NaN
  if (form === 'clock') return clockSeconds(cleanText(String(value)))
  if (form === 'number') return Number.isFinite(number) ? number : `${quote(String(number))}, which is not a number`
  const seconds = parseTime(typeof number === 'string' ? number : (numberText(number, form) ?? 'none'), dateOrder, rules)
  return typeof seconds === 'number' ? seconds : `${quote(String(value))}, which is not a date like the others`
}

export function isSameInterval(first: number, second: number): boolean {
  return first < SAME_INTERVAL * second && second < SAME_INTERVAL * first
}

/** Returns the lower of the middle values. */
export function median(values: ArrayLike<number>): number {
  return Float64Array.from(values).sort()[(values.length - 1) >> 1]
}

function findNumberSpelling(name: string, numbers: number[], known: Known): TimeSpelling {
  const isEven = countUneven(numbers) === 0
  let best = { spelling: { form: 'number' } as TimeSpelling, uneven: Number.POSITIVE_INFINITY }
  const isDate = (text = '') => Object.values(readDate(text)).some(seconds => seconds >= EARLIEST && seconds < LATEST)
  const trained = Object.keys(NUMBER_FORMS).filter(form => form === known.trained?.form)
  for (const form of numbers.length === 0 ? [] : [...trained, ...(isEven ? USUAL_FORMS : Object.keys(NUMBER_FORMS))]) {
    if (best.uneven === 0 || !numbers.every(number => isDate(numberText(number, form)))) continue
    const texts = numbers.map(number => numberText(number, form)!)
    const spelling = dateSpelling(name, form, texts, known)
    const uneven = countUneven(numbers.map(number => timeOf(number, spelling)))
    if (form === trained[0]) return spelling
    if (uneven < best.uneven) best = { spelling, uneven }
  }
  return best.spelling
}

function numberText(number: number, form: string): string | undefined {
  const [decimals, pattern, text] = NUMBER_FORMS[form]
  const digits = number.toFixed(decimals)
  return Number(digits) === number && pattern.test(digits) ? digits.replace(pattern, text) : undefined
}

function dateSpelling(name: string, form: string, texts: string[], known: Known): TimeSpelling {
  const [given, trained] = [known.given, known.trained?.dateOrder]
  const unevenIn = (order: DateOrder, dates = texts) => countUneven(dates.map(text => readDate(text)[order]))
  if (texts.length > 0 && texts.every(isShortMonth)) {
    const asDays = texts.map(text => `${text} 2000`)
    if (trained !== undefined || given !== undefined || unevenIn('mdy') < unevenIn('mdy', asDays)) return { form, dateOrder: 'mdy' }
    throw new InvalidParametersError(`the dates in column ${quote(name)}, such as ${quote(texts[0])}, need a year of four digits`)
  }
  const choose = (possible: DateOrder[]): DateOrder | undefined => {
    if (trained !== undefined && possible.includes(trained)) return trained
    const [first, second] = possible.map(order => ({ order, uneven: unevenIn(order) })).sort((a, b) => a.uneven - b.uneven)
    return 2 * first.uneven < second.uneven ? first.order : undefined
  }
  const dateOrder = given ?? findDateOrder(name, texts, choose)
  return { form, ...(dateOrder && { dateOrder }) }
}

/** Counts the intervals between the times that differ from the usual one. */
function countUneven(times: (number | string)[]): number {
  const sorted = Float64Array.from(new Set(times.filter(Number.isFinite) as number[])).sort()
  const intervals = sorted.subarray(1).map((time, i) => time - sorted[i])
  const usual = median(intervals)
  return intervals.filter(interval => !isSameInterval(interval, usual)).length
}

/** Reads a time of day or a duration. With a fraction, two parts are minutes and seconds. */
function clockSeconds(text: string): number | string {
  const [, days = '0', first, second, third, fraction = '', half] = CLOCK.exec(text) ?? []
  if (first === undefined) return `${quote(text)}, which is not a time of day like the others`
  const [hours, minutes, seconds] = (third === undefined && fraction !== '' ? [0, first, second] : [first, second, third ?? 0]).map(Number)
  const hour = half === undefined ? hours : (hours % 12) + (half.toLowerCase() === 'p' ? 12 : 0)
  return Number(days) * SECONDS_PER_DAY + 3600 * hour + 60 * minutes + seconds + Number(`0${fraction.replace(',', '.')}`)
}
