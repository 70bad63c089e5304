// Says what a cell of a table means, whichever format it came from. Training, prediction and the exported model all use these rules.
import { DEFAULT_MISSING, numberCell, parseNumber } from '../formats/tables/cells.ts'
import type { DecimalMark, Value } from '../formats/types.ts'
import type { Cleaning } from '../types.ts'

/** The position of a missing value in a column that has no element for it. */
export const NO_ELEMENT = -1

export type Category = string | number | null

/** The part of a {@link Cleaning} that applies to one column. */
export interface CellRules {
  missing: ReadonlySet<string>
  /** The words for a missing value that are numbers, such as −999. */
  missingNumbers: number[]
  decimal: DecimalMark
  classNames?: string[] | undefined
}

/** Returns a function that gives the rules for a column by its name. */
export function cellRules(cleaning: Cleaning = { missing: ['', ...DEFAULT_MISSING], columns: [] }): (name: string) => CellRules {
  const missing = new Set(cleaning.missing)
  const columns = new Map(cleaning.columns.map(column => [column.name, column]))
  const numbersWith = (mark: DecimalMark) => cleaning.missing.map(word => parseNumber(word, mark)).filter(value => !Number.isNaN(value))
  const missingNumbers = { '.': numbersWith('.'), ',': numbersWith(',') }
  return name => {
    const { decimal = cleaning.decimal ?? '.', classNames } = columns.get(name) ?? {}
    return { missing, missingNumbers: missingNumbers[decimal], decimal, classNames }
  }
}

export function isMissing(value: Value): boolean {
  return value === null || Number.isNaN(value)
}

/** Removes the differences that a CSV file does not preserve: surrounding spaces, the Unicode normal form, and line endings. */
export function cleanText(text: string): string {
  return text.trim().normalize().replace(/\r\n?/g, '\n')
}

/** Converts a cell of a numeric column. A missing value gives NaN, and a word is returned as it is. */
export function cleanNumber(value: Value, { missing, missingNumbers, decimal }: CellRules): number | string {
  const number = typeof value === 'string' ? numberCell(value.trim(), decimal, missing) : ((value as number | null) ?? Number.NaN)
  return missingNumbers.includes(number as number) ? Number.NaN : number
}

/** Returns the shortest spelling of a decimal number or a boolean, such as `7` for `007.0` and `1` for `True`, or else undefined. */
function shortestNumber(text: string): string | undefined {
  if (/^(true|false)$/i.test(text)) return text.length === 4 ? '1' : '0'
  const [, sign, whole, fraction = ''] = (text.length <= 400 && /^([-+]?)(\d+)(?:\.(\d*))?$/.exec(text)) || []
  if (whole === undefined) return undefined
  const digits = `${whole.replace(/^0+(?=\d)/, '')}.${fraction}`.replace(/\.?0*$/, '')
  return sign === '-' && digits !== '0' ? `-${digits}` : digits
}

/** The position of each spelling of a column of text. A value is looked up in these tables in order. */
export interface Spellings {
  /** The categories as they are stored. */
  exact: Map<string, number>
  /** The results of {@link cleanText}, and the words for a missing value that are not categories. */
  cleaned: Map<string, number>
  /** The shortest spelling of those that are numbers, because a file may store `007` as 7, or 94110 as `94110.0`. */
  numbers: Map<string, number>
}

export function spellingsOf(categories: Category[], missing: Iterable<string>): Spellings {
  const exact = new Map(categories.flatMap((category, i) => (category === null ? [] : [[String(category), i] as const])))
  const cleaned = groupSpellings(exact, cleanText)
  // Only Parquet can tell an empty string from a missing value.
  const missingPosition = categories.includes(null) ? categories.indexOf(null) : (cleaned.get('') ?? NO_ELEMENT)
  cleaned.set('', missingPosition)
  for (const word of missing) if (!cleaned.has(word)) cleaned.set(word, missingPosition)
  return { exact, cleaned, numbers: groupSpellings(cleaned, shortestNumber) }
}

/** If several spellings have one key, the one that equals the key wins, and otherwise the first. */
function groupSpellings(positions: Map<string, number>, keyOf: (text: string) => string | undefined): Map<string, number> {
  const grouped = new Map<string, number>()
  for (const [text, position] of positions) {
    const key = keyOf(text)
    if (key !== undefined && (key === text || !grouped.has(key))) grouped.set(key, position)
  }
  return grouped
}

/** Returns a value's position among the categories, {@link NO_ELEMENT} if it is missing and has none, or undefined if it is unknown. */
export type CategoryFinder = (value: Value) => number | undefined

/** A value that is one of the categories is never missing. */
export function categoryFinder(categories: Category[], rules: CellRules): CategoryFinder {
  if (categories.some(category => typeof category === 'string')) return textFinder(categories, rules.missing)
  const positions = new Map<Value, number>(categories.map((category, position) => [category ?? Number.NaN, position]))
  if (!positions.has(Number.NaN)) positions.set(Number.NaN, NO_ELEMENT)
  // A name that is a number could not be told from an index.
  const indices = new Map(rules.classNames?.flatMap((name, i) => (shortestNumber(name) === undefined ? [[cleanText(name), i]] : [])))
  return value => positions.get((typeof value === 'string' ? indices.get(cleanText(value)) : undefined) ?? cleanNumber(value, rules))
}

/** Like {@link categoryFinder}, for categories that are compared as text. */
export function textFinder(categories: Category[], missing: Iterable<string> = []): CategoryFinder {
  const { exact, cleaned, numbers } = spellingsOf(categories, missing)
  return value => {
    if (isMissing(value)) return cleaned.get('')
    const known = exact.get(String(value))
    if (known !== undefined) return known
    const text = cleanText(String(value))
    return cleaned.get(text) ?? numbers.get(shortestNumber(text) ?? '')
  }
}

/**
 * Finds the training values that are one category in several spellings, such as `94110` and `94110.0`, and returns the replacement for
 * each. Codes such as `3.1` and `3.10`, or `7` and `007`, stay apart.
 *
 * @param missing - the words that the user has declared to be missing values
 */
export function findDuplicateSpellings(values: Value[], missing: string[]): Map<Value, Category> {
  const simplest = (text: string) => cleanText(text).replace(/^(-?\d+)\.0+$/, '$1')
  const missingKeys = new Set(['', ...missing.map(simplest)])
  const keyOf = (value: Value) => (value === null || missingKeys.has(simplest(String(value))) ? null : simplest(String(value)))
  const replacements = new Map<Value, Category>()
  for (const [key, spellings] of Map.groupBy(new Set(values), keyOf)) {
    const isDeclaredMissing = key === null && spellings.some(value => value !== null && String(value).trim() !== '')
    if (spellings.length === 1 && !isDeclaredMissing) continue
    for (const value of spellings) if (value !== key) replacements.set(value, key)
  }
  return replacements
}
