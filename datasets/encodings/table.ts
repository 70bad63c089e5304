// The `table` encoding joins columns into one float32 vector: standardized numbers, one-hot categories and the features of dates.
import { InvalidParametersError, nearest, TooLargeError } from '../../common/index.ts'
import { columnsOption, decimalOption, isNumber, missingWords } from '../formats/tables/cells.ts'
import { counted, listNames, quote } from '../formats/tables/common.ts'
import type { Columns, Field, IndexContext, NdArray, Value } from '../formats/types.ts'
import type { Cleaning } from '../types.ts'
import {
  type Category,
  type CellRules,
  categoryFinder,
  cellRules,
  cleanNumber,
  findDuplicateSpellings,
  isMissing,
  NO_ELEMENT
} from './cleaning.ts'
import { SECONDS_PER_DAY } from './date-text.ts'
import { type DateColumn, dateOrderOption, dateWidth, findDateOrder, parseDate, writeDate } from './dates.ts'
import { droppedColumnAdvice, nearDuplicates, unitAdvice } from './table-advice.ts'
import type { BadRecord, Encoder, Encoding } from './types.ts'

const DEFAULT_MAX_CATEGORIES = 100
const MAX_WIDTH = 2 ** 20
/** The statistics come from at most this many records, and from fewer if they would have more than `SAMPLE_VALUES` values. */
const SAMPLE_RECORDS = 100_000
const SAMPLE_VALUES = 4_000_000
/** With fewer records than this, values that are all different are no sign of an identifier. */
const MIN_RECORDS_FOR_IDENTIFIER = 10
const FREE_TEXT = 'identifiers or free text'
const DATES = 'dates'
const DATE =
  /^(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.](\d\d){1,2}|\d\d?[-. ]+\p{L}{3,9}[-., ]+\d{2,4}|\p{L}{3,9}\.? \d\d?,? \d{4})([T ,]|$)/u

/** Gives `(value − mean) / std`, and 0 for a missing value. With `missingIndicator`, a second element is 1 if the value is missing. */
export interface NumberColumn {
  name: string
  kind: 'number'
  mean: number
  std: number
  missingIndicator: boolean
}

/** Gives one element for each category, of which null is the missing value. Any other value gives only zeros. */
export interface CategoryColumn {
  name: string
  kind: 'category'
  categories: Category[]
}

/** Gives `(value − mean) / std` for each element of a flattened array, and 0 for a missing element or array. */
export interface ArrayColumn {
  name: string
  kind: 'array'
  mean: number[]
  std: number[]
}

export type TableColumn = NumberColumn | CategoryColumn | ArrayColumn | DateColumn

export interface TableSettings {
  /** The columns in the order of their elements in the vector. */
  columns: TableColumn[]
}

export function columnWidth(column: TableColumn): number {
  if (column.kind === 'number') return column.missingIndicator ? 2 : 1
  if (column.kind === 'date') return dateWidth(column)
  return column.kind === 'category' ? column.categories.length : column.mean.length
}

const tableWidth = (columns: TableColumn[]) => columns.reduce((sum, column) => sum + columnWidth(column), 0)
const isScalar = (field: Field) => field.type === 'number' || field.type === 'string'
const arraySize = (field: Field) => field.shape?.reduce((product, size) => product * Math.max(size, 0), 1) ?? 1

export const tableEncoding: Encoding<TableSettings> = {
  name: 'table',

  accepts: fields =>
    fields.every(field => isScalar(field) || (field.type === 'array' && arraySize(field) > 0)) &&
    (fields.length > 1 || fields.every(isScalar)),

  async plan(fields, records, context) {
    const { options } = context
    const names = fields.map(field => field.name)
    const [kept, categorical, dates] = ['keep', 'categorical', 'dates'].map(option => {
      const chosen = columnsOption(options, option, names)
      // The label may be categorical too, and it is not among these fields.
      const unknown = [...chosen].find(name => !names.includes(name) && !(option === 'categorical' && isLabel(name, options.all('label'))))
      if (unknown === undefined) return chosen
      const advice = nearest(unknown, names) || `; the input has ${listNames('column', names.map(quote))}`
      throw new InvalidParametersError(`'${option}' names ${quote(unknown)}, which is not an input column${advice}`)
    })
    const maxCategories = options.integer('max-categories', 1, 100_000) ?? DEFAULT_MAX_CATEGORIES
    const standardize = options.flag('standardize') ?? true
    const unscaled = unscaledColumns(names, records.fields, context)
    const valuesPerRecord = fields.reduce((sum, field) => sum + arraySize(field), 0)
    checkWidth(valuesPerRecord)
    const limit = Math.min(SAMPLE_RECORDS, Math.max(100, Math.floor(SAMPLE_VALUES / valuesPerRecord)))
    const sample = await records.sample(names, limit)

    const rules = cellRules({ missing: missingWords(options), decimal: decimalOption(options), columns: [] })('')
    const columns: TableColumn[] = []
    const dropped = new Map<string, string[]>()
    const [incomplete, truncated, advice]: string[][] = [[], [], []]
    let hasMissingWords = false
    for (const field of fields) {
      const { name } = field
      if (dates.has(name)) {
        columns.push(planDates(field, Array.from(sample.columns[name]), rules, context))
        continue
      }
      const values = cleanValues(field, sample.columns[name], rules, context)
      const scales = standardize && !unscaled.has(name)
      const usual =
        kept.has(name) || unscaled.has(name) || field.type === 'array'
          ? undefined
          : reasonToDrop(field, values, categorical.has(name), records.count)
      const { reason, isCategory } = applyMetadata(field, usual, { isKept: kept.has(name), isCategorical: categorical.has(name) }, context)
      const unit = field.type === 'string' && !categorical.has(name) ? unitAdvice(name, values) : undefined
      if (unit) advice.push(unit)
      if (reason) {
        const use = reason === FREE_TEXT && !unit && droppedColumnAdvice(name, values, fields.length <= 2)
        if (use) advice.push(use)
        if (reason === DATES) advice.push(`--data-option dates=${name} turns the dates in ${quote(name)} into features`)
        dropped.set(reason, [...(dropped.get(reason) ?? []), quote(name)])
        continue
      }
      const missing = values.filter(value => value === null).length
      if (missing > 0) incomplete.push(`${quote(name)} (${missing})`)
      if (isCategory) {
        const counts = countValues(values)
        if (missing > 0 && field.type === 'string' && !options.has('na')) hasMissingWords = true
        if (counts.size > maxCategories) truncated.push(`${quote(name)} (${counts.size})`)
        const similar = nearDuplicates([...counts.keys()])
        if (similar) context.note(`in column ${quote(name)}, ${similar} count as different categories`)
        const word = [...counts.keys()].find(value => value !== '' && rules.missing.has(value as string)) as string | undefined
        if (word !== undefined) {
          context.note(`${quote(word)} is a category of column ${quote(name)}; --data-option na=${word} makes it a missing value`)
        }
        columns.push({ name, kind: 'category', categories: mostFrequent(counts, maxCategories) })
      } else if (field.type === 'number') {
        columns.push({ name, kind: 'number', ...statistics(values, scales), missingIndicator: missing > 0 })
      } else {
        const size = arraySize(field)
        const arrays = (values as (NdArray | null)[]).flatMap(value => (value?.data.length === size ? [value.data] : []))
        const elements = Array.from({ length: size }, (_, i) =>
          statistics(
            arrays.map(data => data[i]),
            scales
          )
        )
        columns.push({ name, kind: 'array', mean: elements.map(({ mean }) => mean), std: elements.map(({ std }) => std) })
      }
    }

    const scope = `${counted(sample.ids.length, sample.ids.length < records.count ? 'sampled training record' : 'training record')}`
    const drops = [...dropped].map(([reason, list]) => `${listNames('column', list)} (${reason})`).join('; ')
    if (columns.length === 0) {
      const fix = advice[0] ?? 'pass --data-option keep=COLUMN to use one as it is'
      throw new InvalidParametersError(`no input is left after dropping ${drops}; ${fix}`)
    }
    checkWidth(tableWidth(columns))
    if (drops) context.note(advice.length > 0 ? `dropped ${drops}` : `dropped ${drops}; --data-option keep=COLUMN keeps one`)
    for (const sentence of advice) context.note(sentence)
    if (incomplete.length > 0) {
      const words = hasMissingWords ? '; if a word such as NA is a category, pass --data-option na=' : ''
      context.note(
        `in ${scope}, values are missing in ${listNames('column', incomplete)}; they are marked, and numbers are replaced by the mean${words}`
      )
    }
    if (truncated.length > 0) {
      const fix = '--data-option max-categories=N changes that'
      context.note(`kept the ${maxCategories} most frequent categories in ${listNames('column', truncated)}; ${fix}`)
    }
    return { columns }
  },

  tensors: ({ columns }, name) => ({ tensors: [{ name, type: 'float32', shape: [tableWidth(columns)] }] }),

  create: createEncoder
}

/** Reads the option `unscaled`, which may also name the columns of other inputs. */
function unscaledColumns(names: string[], fields: Field[], { options, useNewTableRule }: IndexContext): Set<string> {
  const all = fields.map(field => field.name)
  const chosen = columnsOption(options, 'unscaled', all)
  const unknown = [...chosen].find(name => !all.includes(name))
  if (unknown !== undefined) {
    const advice = nearest(unknown, all) || `; the input has ${listNames('column', names.map(quote))}`
    throw new InvalidParametersError(`'unscaled' names ${quote(unknown)}, which is not a column${advice}`)
  }
  // The run then also gets unscaled values of other data with which it resumes.
  if (chosen.size > 0) useNewTableRule?.(3)
  return chosen
}

/** Returns the training values of a column with null for each missing one, and with one spelling for each category. */
function cleanValues({ name, type }: Field, cells: ArrayLike<Value>, rules: CellRules, context: IndexContext): Value[] {
  const values = Array.from(cells, value => (isMissing(value) ? null : value))
  let replacements = new Map<Value, Category>()
  if (type === 'string') replacements = findDuplicateSpellings(values, context.options.all('na'))
  else for (const number of rules.missingNumbers) if (values.includes(number)) replacements.set(number, null)
  if (replacements.size === 0 || context.useNewTableRule?.() === false) return values
  const [[example, replacement]] = replacements
  const meaning = replacement === null ? 'a missing value' : quote(String(replacement))
  const others = replacements.size > 1 ? ` (and ${counted(replacements.size - 1, 'more such spelling')})` : ''
  context.note(`in column ${quote(name)}, ${quote(String(example))} counts as ${meaning}${others}`)
  return values.map(value => (replacements.has(value) ? (replacements.get(value) as Category) : value))
}

/**
 * Decides whether a column is used and whether it holds categories. The options come first, then the file's metadata, and then the values.
 *
 * @param reason - why the values suggest dropping the column
 */
function applyMetadata(
  field: Field,
  reason: string | undefined,
  { isKept, isCategorical }: { isKept: boolean; isCategorical: boolean },
  { options, note, useNewTableRule = () => true }: IndexContext
): { reason?: string | undefined; isCategory: boolean } {
  const isCategory = field.type === 'string' || (field.type === 'number' && (isCategorical || field.classes?.names !== undefined))
  const isChosen = isKept || isCategorical || options.has('input')
  if (field.isIndex && !isChosen) return { reason: reason ?? (useNewTableRule() ? "pandas' row index" : undefined), isCategory }
  const isOverruled = field.isCategorical && (reason === FREE_TEXT || reason === DATES || (reason === undefined && !isCategory))
  if (!isOverruled || !useNewTableRule()) return { reason, isCategory }
  note(`column ${quote(field.name)} is read as categories, because the file's metadata says so`)
  return { isCategory: true }
}

function planDates({ name, type }: Field, values: Value[], rules: CellRules, { options, note }: IndexContext): DateColumn {
  if (type === 'array') throw new InvalidParametersError(`'dates' names ${quote(name)}, which holds arrays`)
  const given = dateOrderOption(options)
  const dateOrder = given ?? findDateOrder(name, values)
  if (dateOrder !== given) note(`the dates in column ${quote(name)} are read in the order ${dateOrder}, the only one that fits them all`)
  const parsed = values.map(value => parseDate(value, dateOrder, rules))
  const seconds = parsed.filter(value => Number.isFinite(value)) as number[]
  if (seconds.length === 0) {
    throw new InvalidParametersError(`column ${quote(name)} has ${parsed.find(value => typeof value === 'string') ?? 'no dates'}`)
  }
  const { mean, std } = statistics(seconds, true)
  const hasTime = seconds.some(value => value % SECONDS_PER_DAY !== 0)
  const missingIndicator = parsed.some(value => Number.isNaN(value))
  // If all training dates are close together, a later one must not give a huge value.
  return { name, kind: 'date', ...(dateOrder && { dateOrder }), mean, std: Math.max(std, SECONDS_PER_DAY), hasTime, missingIndicator }
}

function isLabel(name: string, labels: string[]): boolean {
  return labels.length === 0 || labels.includes(name)
}

function checkWidth(width: number): void {
  if (width <= MAX_WIDTH) return
  throw new TooLargeError(
    `the columns give ${width} values per record, and the limit is ${MAX_WIDTH}; leave some out with --data-option ignore=COLUMN`
  )
}

function countValues(values: Value[]): Map<Value, number> {
  const counts = new Map<Value, number>()
  for (const value of values) counts.set(value, (counts.get(value) ?? 0) + 1)
  return counts
}

/** Returns the most frequent values in sorted order, which does not depend on the order of the records or on the locale. */
function mostFrequent(counts: Map<Value, number>, limit: number): CategoryColumn['categories'] {
  const compare = (a: Value, b: Value) => (a === null ? 1 : b === null ? -1 : a < b ? -1 : 1)
  const ranked = [...counts]
    .filter(([value]) => typeof value !== 'number' || Number.isFinite(value))
    .sort(([a, first], [b, second]) => second - first || compare(a, b))
  return ranked
    .slice(0, limit)
    .map(([value]) => value as string | number | null)
    .sort(compare)
}

/** Returns why a column would not help a model, or would let it memorize the records. */
function reasonToDrop(field: Field, values: Value[], isCategorical: boolean, records: number): string | undefined {
  const present = values.filter(value => value !== null)
  // A word among numbers must be reported as a bad record, so its column stays.
  if (field.type === 'number' && present.some(value => typeof value === 'string')) return undefined
  const distinct = new Set(present).size
  if (distinct === 0) return 'empty'
  if (distinct === 1 && present.length === values.length) return values.length < records ? 'constant in the sample' : 'constant'
  if (isCategorical) return undefined
  if (field.type === 'string' && present.every(value => DATE.test(value as string))) return DATES
  if (present.length < MIN_RECORDS_FOR_IDENTIFIER) return undefined
  if (field.type === 'string') return distinct > present.length * (present.length < 100 ? 0.9 : 0.5) ? FREE_TEXT : undefined
  if (!present.every(Number.isInteger)) return undefined
  const isNamedAsIdentifier =
    /(^|[^a-z])(id|uid|uuid|idx|key)$|^(index|row|row.?(number|no))$/i.test(field.name) || /[a-z]I[dD]$/.test(field.name)
  return isNamedAsIdentifier && distinct > present.length * 0.9 ? FREE_TEXT : undefined
}

function statistics(values: Value[], standardize: boolean): { mean: number; std: number } {
  const numbers = values.filter((value): value is number => typeof value === 'number' && Math.abs(value) < 1e150)
  if (!standardize || numbers.length === 0) return { mean: 0, std: 1 }
  // Summing the differences from one value keeps the mean of a constant column exact.
  const mean = numbers[0] + numbers.reduce((sum, value) => sum + (value - numbers[0]), 0) / numbers.length
  const std = Math.sqrt(numbers.reduce((sum, value) => sum + (value - mean) ** 2, 0) / numbers.length)
  return { mean, std: std > 0 ? std : 1 }
}

/** Writes one value at `offset`, and returns the problem if it cannot be encoded. */
type Writer = (value: Value, output: Float32Array, offset: number) => string | undefined

function createWriter(column: TableColumn, rules: CellRules): Writer {
  const name = quote(column.name)
  if (column.kind === 'category') {
    const find = categoryFinder(column.categories, rules)
    return (value, output, offset) => {
      const position = find(value) ?? NO_ELEMENT
      if (position !== NO_ELEMENT) output[offset + position] = 1
      return undefined
    }
  }
  if (column.kind === 'date') {
    return (value, output, offset) => {
      const seconds = parseDate(value, column.dateOrder, rules)
      if (typeof seconds === 'string') return `column ${name} has ${seconds}`
      writeDate(seconds, column, output, offset)
      return undefined
    }
  }
  const [mean, std] = [[column.mean].flat(), [column.std].flat()]
  const write = (value: number, element: number, output: Float32Array, offset: number) => {
    output[offset + element] = Number.isNaN(value) ? 0 : (value - mean[element]) / std[element]
    return Number.isFinite(output[offset + element]) ? undefined : `column ${name} has ${value}, which is too large for a model input`
  }
  if (column.kind === 'array') {
    return (value, output, offset) => {
      if (isMissing(value)) return undefined
      const { data } = value as NdArray
      if (data?.length !== mean.length) return `column ${name} has ${counted(data?.length ?? 1, 'value')} instead of ${mean.length}`
      let problem: string | undefined
      for (let i = 0; i < data.length; i++) problem ??= write(data[i], i, output, offset)
      return problem
    }
  }
  return (cell, output, offset) => {
    const value = cleanNumber(cell, rules)
    if (typeof value === 'string') {
      if (isNumber(value))
        return `column ${name} has ${quote(value)}, which needs --data-option decimal=${rules.decimal === '.' ? 'comma' : 'point'}`
      const fixes = `correct it, or pass --data-option na=WORD if it means "missing" or --data-option categorical=COLUMN if it is a category`
      return `column ${name} has ${quote(value)} among numbers (${fixes})`
    }
    if (!Number.isNaN(value)) return write(value, 0, output, offset)
    if (column.missingIndicator) output[offset + 1] = 1
    return undefined
  }
}

function createEncoder({ columns }: TableSettings, cleaning?: Cleaning): Encoder {
  const width = tableWidth(columns)
  const rulesOf = cellRules(cleaning)
  const writers = columns.map(column => createWriter(column, rulesOf(column.name)))
  /** Encodes each record into `data` at a multiple of `stride`. */
  const encodeInto = (values: Columns, count: number, data: Float32Array, stride: number): BadRecord[] => {
    const problems = new Map<number, string>()
    let offset = 0
    for (const [i, column] of columns.entries()) {
      const [cells, write] = [values[column.name], writers[i]]
      for (let index = 0; index < count; index++) {
        const problem = write(cells[index], data, index * stride + offset)
        if (problem !== undefined && !problems.has(index)) problems.set(index, problem)
      }
      offset += columnWidth(column)
    }
    for (const index of problems.keys()) data.fill(0, index * stride, index * stride + width)
    return [...problems].map(([index, reason]) => ({ index, reason })).sort((a, b) => a.index - b.index)
  }
  return {
    async encode(values, ids) {
      const data = new Float32Array(ids.length * width)
      const bad = encodeInto(values, ids.length, data, width)
      return { tensors: [{ data, shape: [ids.length, width] }], bad }
    },
    check: async (values, count) => encodeInto(values, count, new Float32Array(width), 0)
  }
}
