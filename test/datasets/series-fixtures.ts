import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Test } from 'tap'
import { type Dataset, type OpenOptions, openDataset, type Split } from '../../datasets/index.ts'

export const RAW = 'label=y&standardize=0&target-scale=1'
export const day = (i: number) => new Date(Date.UTC(2024, 0, 1 + i)).toISOString().slice(0, 10)
export const range = (count: number) => Array.from({ length: count }, (_, i) => i)

/** Returns a function that writes rows to a new CSV file and opens it. */
export function opener(t: Test) {
  const folder = t.testdir()
  let files = 0
  return async (header: string, rows: string[], options: string, settings?: OpenOptions): Promise<Dataset> => {
    const path = join(folder, `${files++}.csv`)
    writeFileSync(path, `${header}\n${rows.join('\n')}\n`)
    const dataset = await openDataset(options === '' ? path : `${path}?${options}`, settings)
    t.teardown(() => dataset.close())
    return dataset
  }
}

/** Returns each window as its inputs followed by its labels. */
export async function windowsOf(split: Split): Promise<string[]> {
  const { inputs, labels, count } = await split.load(range(split.count))
  const part = ({ data }: typeof labels, i: number) => data.subarray((i * data.length) / count, ((i + 1) * data.length) / count).join(' ')
  return range(count).map(i => `${part(inputs.data, i)} > ${part(labels, i)}`)
}

const HOUR = 3600
const DAY = 24 * HOUR
const two = (number: number) => String(number).padStart(2, '0')
const named = (date: Date, locale: string, month: 'short' | 'long') => date.toLocaleString(locale, { month, timeZone: 'UTC' })

/** Writes a time by a pattern with the letters of `strftime`, and `%q` for the quarter. */
function format(pattern: string, date: Date): string {
  const thursday = new Date(date.getTime() + (3 - ((date.getUTCDay() + 6) % 7)) * DAY * 1000)
  const dayOfYear = (of: Date) => Math.floor((of.getTime() - Date.UTC(of.getUTCFullYear(), 0)) / (DAY * 1000))
  const [year, month, hours] = [date.getUTCFullYear(), date.getUTCMonth(), date.getUTCHours()]
  const parts: Record<string, () => string | number> = {
    Y: () => year,
    y: () => two(year % 100),
    m: () => two(month + 1),
    n: () => month + 1,
    d: () => two(date.getUTCDate()),
    e: () => date.getUTCDate(),
    b: () => named(date, 'en-US', 'short'),
    B: () => named(date, 'en-US', 'long'),
    D: () => named(date, 'de', 'long'),
    F: () => named(date, 'fr', 'short'),
    a: () => date.toUTCString().slice(0, 3),
    q: () => Math.floor(month / 3) + 1,
    j: () => String(dayOfYear(date) + 1).padStart(3, '0'),
    G: () => thursday.getUTCFullYear(),
    V: () => two(Math.floor(dayOfYear(thursday) / 7) + 1),
    H: () => two(hours),
    I: () => hours % 12 || 12,
    p: () => (hours < 12 ? 'AM' : 'PM'),
    M: () => two(date.getUTCMinutes()),
    S: () => two(date.getUTCSeconds()),
    f: () => String(date.getUTCMilliseconds()).padStart(3, '0'),
    s: () => date.getTime() / 1000
  }
  return pattern.replace(/%(\w)/g, (_, letter) => String(parts[letter]()))
}

/** Ways to write the time of row `i`, with the step in seconds that each should give. A plain number has a step of its own. */
export const SPELLINGS = (
  [
    [
      (i: number) => Date.UTC(2001, i),
      31 * DAY,
      '%Y-%m|%Y/%n|%m/%Y|%n/%Y|%m.%Y|%Y.%m|%Y%m|%m%Y|%b %Y|%B %Y|%Y %b|%b-%y|%y-%b|%YM%m|%D %Y|%F %Y|%Y年%n月|%d/%m/%Y|%n/%e/%Y|%Y-%m-%d'
    ],
    [(i: number) => Date.UTC(1980, 3 * i), 91 * DAY, '%YQ%q|%Y-Q%q|%Y Q%q|Q%q %Y|Q%q/%Y|%qQ%Y|%Y:Q%q'],
    [(i: number) => Date.UTC(2019, 0, 7 + 7 * i), 7 * DAY, '%G-W%V|%GW%V|%G-W%V-1|%G%V'],
    [
      (i: number) => Date.UTC(2023, 10, 1 + i),
      DAY,
      '%Y-%m-%d|%Y%m%d|%y%m%d|%d%m%Y|%m%d%Y|%d.%m.%Y|%d/%m/%y|%n/%e/%y|%d-%b-%y|%d%b%Y|%B %e, %Y|%a, %e %b %Y|%e. %D %Y|%Y-%j|%Y%j|%Y年%n月%e日'
    ],
    [
      (i: number) => Date.UTC(2023, 11, 29, i),
      HOUR,
      '%Y-%m-%d %H:%M|%Y-%m-%dT%H:%M:%SZ|%Y-%m-%d %H:%M:%S+05:30|%Y-%m-%d %H:%M:%S -0800|%Y-%m-%d %H:%M:%S CET|%Y-%m-%d %H|%Y%m%d%H|' +
        '%Y%m%d%H%M%S|%Y%m%dT%H%M%SZ|%Y%m%d_%H%M|%n/%e/%Y %I:%M %p|%n/%e/%Y %I %p|%d.%m.%Y %H.%M|%a, %d %b %Y %H:%M:%S GMT|' +
        '%a %b %e %H:%M:%S %Y|%d/%b/%Y:%H:%M:%S +0000|%Y:%m:%d %H:%M:%S|%d%b%Y:%H:%M:%S|%H:%M %d/%m/%Y|%b %e, %Y at %I:%M %p|' +
        '%Y-%m-%dT%H:%M+01:00[Europe/Berlin]|%s'
    ],
    [
      (i: number) => Date.UTC(2024, 4, 1, 8, 59, 59, 20 * i),
      0.02,
      '%Y-%m-%dT%H:%M:%S.%f|%Y-%m-%d %H:%M:%S,%f|%H:%M:%S.%f|0 days %H:%M:%S.%f|%s'
    ]
  ] as const
).flatMap(([timeOf, step, patterns]) =>
  patterns.split('|').map(pattern => ({ pattern, step, cell: (i: number) => `"${format(pattern, new Date(timeOf(i)))}"` }))
)
