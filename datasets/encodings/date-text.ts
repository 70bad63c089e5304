// Reads a date, with or without a time of day, from the text that people and programs write for it:
//
// - Days: 2024-01-31, 20240131, 31.01.2024, 1/31/24, 31 Jan 2024, "Wed, January 31st, 2024", 31JAN2024, 2024-031, 2024年1月31日
// - With a time: 2024-01-31T08:30:05.25Z, 2024-01-31 08, 1/31/2024 8:30 PM, 20240131T083005, 31/Jan/2024:08:30:05 +0100,
//   Wed Jan 31 08:30:05 2024
// - Months: 2024-01, 01/2024, Jan 2024, 2024M01
// - Weeks, quarters and half-years: 2024-W05, 2024Q1, Q1 2024, 2024H1

export const SECONDS_PER_DAY = 86_400
export const DATE_ORDERS = ['dmy', 'mdy', 'ymd'] as const

export type DateOrder = (typeof DATE_ORDERS)[number]

/** The seconds since 1970 that a text means in each order of its parts, or NaN. A text that shows its own order gives the same for all. */
export type Readings = Record<DateOrder, number>

const MAX_LENGTH = 100
/** As in POSIX, a year of two digits below this is in the 21st century. */
const CENTURY_PIVOT = 69
const MONTH_NAMES = [
  'january february march april may june july august september october november december',
  'januar februar märz april mai juni juli august september oktober november dezember',
  'janvier février mars avril mai juin juillet août septembre octobre novembre décembre',
  'enero febrero marzo abril mayo junio julio agosto septiembre octubre noviembre diciembre',
  'gennaio febbraio marzo aprile maggio giugno luglio agosto settembre ottobre novembre dicembre',
  'janeiro fevereiro março abril maio junho julho agosto setembro outubro novembro dezembro',
  'januari februari maart april mei juni juli augustus september oktober november december',
  'jänner feber mrz',
  'jan feb mrt'
].map(names => names.split(' '))
/** The hours by which named zones are ahead of UTC. The American names are those of RFC 5322. */
const ZONES: Record<string, number> = {
  ...{ z: 0, utc: 0, gmt: 0, wet: 0, west: 1, bst: 1, cet: 1, cest: 2, mez: 1, mesz: 2, eet: 2, eest: 3, jst: 9, aest: 10, aedt: 11 },
  ...{ est: -5, edt: -4, cst: -6, cdt: -5, mst: -7, mdt: -6, pst: -8, pdt: -7 }
}
const CLOCK = new RegExp(
  String.raw`(?:^|(?<=\d)t|[ ,_]+(?:at |- )?|(?<=\d{4})[:-])(\d\d?):(\d\d)(?::(\d\d)(?:[.,:](\d+))?)?(?: ?([ap])\.?m\.?)?` +
    String.raw`(?: ?(${Object.keys(ZONES).join('|')}))?(?: ?([-+])(\d\d?):?(\d\d)?(?: [a-z]{3,4}$)?)?(?=$|[ ,])`
)
/** A date and a time without colons, as in `20240131T0830` and `31.01.2024 08.30`. */
const PLAIN_CLOCK = /^(\d{8}|\d+[-./]\d+[-./]\d+)[t _-](\d\d?)(?:[-.h]?(\d\d)(?:[-.]?(\d\d)(\.\d+)?)?)?(z|[-+]\d\d:?\d\d)?$/
/** Rewrites of a text in lower case, which leave only the parts of the date and a time with colons. */
const SIMPLIFICATIONS: [RegExp, string][] = [
  [/^="(.*)"$|^'(.*)$/, '$1$2'],
  [/ ?(\[[\w/+-]+\]|\([a-z ]+\))$/, ''],
  [/^(mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? +/, ''],
  [/^(\d{4}):(\d\d):(\d\d) /, '$1-$2-$3 '],
  // pandas writes a week as its first and last day.
  [/^(\d{4}-\d\d-\d\d)\/\d{4}-\d\d-\d\d$/, '$1'],
  [/(?<=\d)(st|nd|rd|th)\b| (of|de)(?= )/g, ''],
  [/[年月日년월일]/g, ' '],
  [/(?<= )(\d\d?) ?([ap]m)$/, '$1:00 $2']
]
/** The number of months in the periods that a letter stands for. */
const PERIOD_MONTHS: Record<string, number> = { m: 1, q: 3, t: 3, h: 6, s: 6 }

/** Returns the times that a text can mean. They are in UTC if it names a zone, and otherwise as written. */
export function readDate(written: string): Readings {
  if (written.length > MAX_LENGTH) return always(Number.NaN)
  let text = written.normalize('NFKC').toLowerCase()
  for (const [pattern, replacement] of SIMPLIFICATIONS) text = text.replace(pattern, replacement)
  text = text.replace(PLAIN_CLOCK, (_, date, hours, minutes = '00', seconds = '00', fraction = '', zone = '') => {
    return `${date} ${hours}:${minutes}:${seconds}${fraction}${zone}`
  })
  const clock = CLOCK.exec(text)
  const days = cachedDays(clock === null ? text : `${text.slice(0, clock.index)} ${text.slice(clock.index + clock[0].length)}`)
  const seconds = clock === null ? 0 : secondsOf(clock)
  return { dmy: days.dmy + seconds, mdy: days.mdy + seconds, ymd: days.ymd + seconds }
}

/** Returns whether a text has a month's name and two digits, as `Jan-05` does. They may be the year or the day. */
export function isShortMonth(text: string): boolean {
  return /^(\p{L}{3,}\.?[-/ ]'?\d\d|\d\d[-/ ]\p{L}{3,}\.?)$/u.test(text)
}

function secondsOf(clock: RegExpExecArray): number {
  const [hours, minutes, seconds] = clock.slice(1, 4).map(part => Number(part ?? 0))
  const [fraction = '0', half, zone = 'z', sign, zoneHours = '0', zoneMinutes = '0'] = clock.slice(4)
  const endsDay = half === undefined && hours === 24 && minutes + seconds === 0
  if ((hours > (half === undefined ? 23 : 12) && !endsDay) || minutes >= 60 || seconds >= 60) return Number.NaN
  const hour = half === undefined ? hours : (hours % 12) + (half === 'p' ? 12 : 0)
  const offset = 3600 * ZONES[zone] + (sign === '-' ? -60 : 60) * (60 * Number(zoneHours) + Number(zoneMinutes))
  // A float64 holds microseconds. More digits could round up to the next second.
  return 3600 * hour + 60 * minutes + seconds + Number(`0.${fraction.slice(0, 6)}`) - offset
}

/** Consecutive rows often have the same date. */
let latest = { text: '', days: always(Number.NaN) }

function cachedDays(text: string): Readings {
  if (text !== latest.text) latest = { text, days: daysOf(text) }
  return latest.days
}

function daysOf(text: string): Readings {
  const parts: string[] = /^(\d{4})(\d\d)(\d\d) *$/.exec(text)?.slice(1) ?? text.match(/\d+|\p{L}+/gu) ?? []
  if (/[^-\d\p{L}/., :_']/u.test(text)) return always(Number.NaN)
  const period = periodOf(parts.join(' '))
  if (period !== undefined) return always(period)
  const [a, b, c] = parts
  if (parts.length === 2 && !text.includes(':')) {
    const isYearFirst = a.length === 4 ? isDigits(a) : !isDigits(b)
    const [year, month] = isYearFirst ? [a, b] : [b, a]
    return always(year.length === 4 || !isDigits(month) ? dayOf(year, monthOf(month), '1') : Number.NaN)
  }
  if (parts.length !== 3 || text.includes(':')) return always(Number.NaN)
  const days = { dmy: dayOf(c, monthOf(b), a), mdy: dayOf(c, monthOf(a), b), ymd: dayOf(a, monthOf(b), c) }
  if (/^\d{4}$/.test(a)) return always(days.ymd)
  if (!isDigits(a)) return always(days.mdy)
  return !isDigits(b) && c.length === 4 ? always(days.dmy) : days
}

/** Returns the start of a numbered part of a year, such as a quarter or an ISO week, or undefined if the words name none. */
function periodOf(words: string): number | undefined {
  const yearFirst = words.replace(/^([a-z] \d\d?) (\d{4}|\d\d)$/, '$2 $1').replace(/^(\d) ([qths]) (\d{4}|\d\d)$/, '$3 $2 $1')
  const [, year, letter, number, weekday] = /^(\d{4}|\d\d) ([a-z]) (\d\d?)(?: ([1-7]))?$/.exec(yearFirst) ?? []
  if (letter === 'w') return isoWeek(year, Number(number)) + (Number(weekday ?? 1) - 1) * SECONDS_PER_DAY
  if (letter !== undefined && weekday === undefined) return dayOf(year, (Number(number) - 1) * PERIOD_MONTHS[letter] + 1, '1')
  const [, ordinalYear, day] = /^(\d{4}) ([0-3]\d\d)$/.exec(words) ?? []
  if (day === undefined) return undefined
  const start = dayOf(ordinalYear, 1, '1') + (Number(day) - 1) * SECONDS_PER_DAY
  return new Date(1000 * start).getUTCFullYear() === Number(ordinalYear) ? start : Number.NaN
}

/** The first week of a year is the one that has 4 January. */
function isoWeek(year: string, week: number): number {
  const fourth = dayOf(year, 1, '4')
  const weekday = (new Date(1000 * fourth).getUTCDay() + 6) % 7
  return week >= 1 && week <= 53 ? fourth + (7 * (week - 1) - weekday) * SECONDS_PER_DAY : Number.NaN
}

/** Returns the start of a day in seconds since 1970, or NaN if there is no such day. */
function dayOf(year: string, month: number, day: string): number {
  if (!/^(\d\d|[1-9]\d{3})$/.test(year) || !/^\d\d?$/.test(day)) return Number.NaN
  const century = year.length === 4 ? 0 : Number(year) < CENTURY_PIVOT ? 2000 : 1900
  const date = new Date(Date.UTC(century + Number(year), month - 1, Number(day)))
  return date.getUTCMonth() === month - 1 ? date.getTime() / 1000 : Number.NaN
}

/** Returns the number of a month, which may be given by the first three or more letters of its name. */
function monthOf(part: string): number {
  if (isDigits(part)) return part.length <= 2 ? Number(part) : Number.NaN
  for (const names of part.length < 3 ? [] : MONTH_NAMES) {
    const matching = names.filter(name => name.startsWith(part))
    if (matching.length === 1) return names.indexOf(matching[0]) + 1
  }
  return Number.NaN
}

function isDigits(part: string): boolean {
  return /^\d/.test(part)
}

function always(seconds: number): Readings {
  return { dmy: seconds, mdy: seconds, ymd: seconds }
}
