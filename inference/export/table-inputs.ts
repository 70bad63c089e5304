// Expresses the table encoding and its cleaning as ONNX nodes.

import type { CategoryColumn, Cleaning, TableColumn, TableSettings } from '../../datasets/index.ts'
import { type CellRules, cellRules, cleanText, type DateColumn, NO_ELEMENT, SECONDS_PER_DAY, spellingsOf } from '../../datasets/index.ts'
import type { DataType } from '../../models/index.ts'
import type { Front } from './front.ts'

/** The characters that `String.prototype.trim` removes, in the syntax of RE2. */
const SPACES = String.raw`[\t-\r\p{Zs}\x{2028}\x{2029}\x{feff}]*`
/** The days from 1 March of the year 0 to 1970. Counting years from March puts the leap day at their end. */
const DAYS_BEFORE_1970 = 719_468

/** Takes one input for each column. A missing value is NaN, or a text that stands for one. */
export function fromTable(front: Front, { columns }: TableSettings, cleaning: Cleaning): string {
  const rulesOf = cellRules(cleaning)
  const parts = columns.flatMap(column => fromColumn(front, column, rulesOf(column.name)))
  return front.op('Concat', parts, { axis: 1 })
}

function fromColumn(front: Front, column: TableColumn, rules: CellRules): string[] {
  const scalars = (type: DataType) => front.op('Unsqueeze', [front.input(column.name, type, []), front.ints(1)])
  if (column.kind === 'category' && column.categories.some(category => typeof category === 'string')) {
    return [fromText(front, scalars('string'), column, rules)]
  }
  const values = column.kind === 'array' ? front.input(column.name, 'float64', [column.mean.length]) : scalars('float64')
  const missingNumbers = column.kind === 'array' || column.kind === 'date' ? [] : rules.missingNumbers
  const orEquals = (flags: string, number: number) => front.op('Or', [flags, front.op('Equal', [values, front.doubles([number])])])
  const missing = missingNumbers.reduce(orEquals, front.op('IsNaN', [values]))
  let features: string
  if (column.kind === 'category') {
    const numbers = column.categories.filter(category => typeof category === 'number')
    features = front.cast(front.op('Equal', [values, front.doubles(numbers)]), 'float32')
  } else {
    const [mean, std] = [column.mean, column.std].map(numbers => front.doubles([numbers].flat()))
    features = front.cast(front.op('Div', [front.op('Sub', [values, mean]), std]), 'float32')
  }
  if (column.kind === 'date') {
    const seconds = front.op('Where', [missing, front.doubles([0]), values])
    features = front.op('Concat', [features, ...calendarFeatures(front, seconds, column)], { axis: 1 })
  }
  // The missing value is always the last category.
  const hasIndicator = column.kind === 'category' ? column.categories.includes(null) : column.kind !== 'array' && column.missingIndicator
  return [front.op('Where', [missing, front.floats([0]), features]), ...(hasIndicator ? [front.cast(missing, 'float32')] : [])]
}

/** ONNX cannot trim or normalize text, so each spelling of a category is a regular expression, and the first that matches wins. */
function fromText(front: Front, texts: string, { categories }: CategoryColumn, { missing }: CellRules): string {
  const { exact, cleaned, numbers } = spellingsOf(categories, missing)
  const isOverridden = ([text, position]: [string, number]) => text !== '' && cleaned.get(cleanText(text)) !== position
  const rules = [
    ...[...exact].filter(isOverridden).map(([text, position]) => ({ pattern: literal(text), position })),
    ...[...cleaned].map(([text, position]) => ({ pattern: `${SPACES}${anyForm(text)}${SPACES}`, position })),
    ...[...numbers].map(([text, position]) => ({ pattern: `${SPACES}(?:${anyNumber(text)})${SPACES}`, position })),
    { pattern: '(?s).*', position: NO_ELEMENT }
  ]
  const matches = rules.map(({ pattern }) => front.op('RegexFullMatch', [texts], { pattern }))
  const first = front.op('ArgMax', [front.cast(front.op('Concat', matches, { axis: 1 }), 'float32')], { axis: 1 })
  const positions = front.ints(...rules.map(rule => rule.position))
  return oneHot(front, front.op('Gather', [positions, first]), categories.length)
}

function literal(text: string): string {
  return text.replace(/[^a-zA-Z\d]/gu, character => `\\x{${character.codePointAt(0)!.toString(16)}}`)
}

/** Matches a cleaned text with composed or decomposed letters, and with any line endings. */
function anyForm(text: string): string {
  const patternOf = (character: string): string => {
    if (character === '\n') return String.raw`(?:\r\n?|\n)`
    const decomposed = character.normalize('NFD')
    return decomposed === character ? literal(character) : `(?:${literal(character)}|${literal(decomposed)})`
  }
  return Array.from(text, patternOf).join('')
}

/** Matches the texts whose shortest spelling is this number. */
function anyNumber(shortest: string): string {
  const [whole, fraction] = shortest.replace('-', '').split('.')
  const sign = shortest === '0' ? '[-+]?' : shortest.startsWith('-') ? '-' : String.raw`\+?`
  const decimals = fraction === undefined ? String.raw`(?:\.0*)?` : String.raw`\.${fraction}0*`
  const boolean = shortest === '1' ? '|(?i:true)' : shortest === '0' ? '|(?i:false)' : ''
  return `${sign}0*${whole}${decimals}${boolean}`
}

function oneHot(front: Front, indices: string, size: number): string {
  const all = front.op(
    'Range',
    [0, size, 1].map(value => front.op('Squeeze', [front.ints(value)]))
  )
  return front.cast(front.op('Equal', [indices, all]), 'float32')
}

/** Computes the features of `writeDate` after the first. The calendar follows Howard Hinnant's algorithm `civil_from_days`. */
function calendarFeatures(front: Front, seconds: string, { hasTime }: DateColumn): string[] {
  const operator = (op: string) => (a: string, b: string | number) => front.op(op, [a, typeof b === 'number' ? front.ints(b) : b])
  const [add, sub, mul, div, mod] = ['Add', 'Sub', 'Mul', 'Div', 'Mod'].map(operator)
  const scaled = (integers: string, factor: number) => front.op('Mul', [front.cast(integers, 'float32'), front.floats([factor])])
  const total = front.cast(add(seconds, front.doubles([DAYS_BEFORE_1970 * SECONDS_PER_DAY])), 'int64')
  const days = div(total, SECONDS_PER_DAY)
  // The calendar repeats after an era of 400 years.
  const dayOfEra = mod(days, 146_097)
  const leapDays = add(sub(div(dayOfEra, 1460), div(dayOfEra, 36_524)), div(dayOfEra, 146_096))
  const year = div(sub(dayOfEra, leapDays), 365)
  const dayOfYear = sub(dayOfEra, sub(add(mul(year, 365), div(year, 4)), div(year, 100)))
  const monthFromMarch = div(add(mul(dayOfYear, 5), 2), 153)
  const dayFromZero = sub(dayOfYear, div(add(mul(monthFromMarch, 153), 2), 5))
  const features = [
    oneHot(front, mod(add(monthFromMarch, 2), 12), 12),
    scaled(sub(dayFromZero, 15), 1 / 15),
    oneHot(front, mod(add(days, 2), 7), 7)
  ]
  if (!hasTime) return features
  const angle = scaled(mod(total, SECONDS_PER_DAY), (2 * Math.PI) / SECONDS_PER_DAY)
  return [...features, front.op('Sin', [angle]), front.op('Cos', [angle])]
}
