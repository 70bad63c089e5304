// Holds out whole groups, or the latest records, so that related records do not end up in both splits.
import { InvalidParametersError } from '../../common/index.ts'
import { cellRules, cleanNumber, cleanText, isMissing } from '../encodings/cleaning.ts'
import { dateOrderOption } from '../encodings/dates.ts'
import { counted, quote } from '../formats/tables/common.ts'
import type { Field, IndexContext, Value } from '../formats/types.ts'
import type { UriOptions } from '../options.ts'
import { firstWhere, type HoldOut, type Selection, selectAll } from '../selection.ts'
import type { TimeSpelling } from '../types.ts'
import { findField, findFields } from './choose-fields.ts'
import { formatNamed, type IndexedSplit } from './find-splits.ts'
import { hashRecords } from './record-hash.ts'
import { RecordSource } from './record-source.ts'
import { SelectedRecords } from './selected-records.ts'
import { findSpelling, sampleTimes, timeOf } from './time-spelling.ts'

const DEFAULT_FRACTION = 0.2
const PLAIN_CELLS = cellRules({ missing: [''], columns: [] })('')

/** One of the options `split-by` and `split-after`. */
export interface ColumnSplit {
  option: 'split-by' | 'split-after'
  /** The column's name. For `split-after`, it may be followed by `=` and the last value of the training split. */
  text: string
}

/** Gives the records their places on a line whose end is the test split. A text in place of a number says what is wrong with the value. */
type KeysOf = (values: ArrayLike<Value>) => ArrayLike<number | string>

export function columnSplitOption(options: UriOptions): ColumnSplit | undefined {
  const [by, after] = [options.text('split-by'), options.text('split-after')]
  if (by !== undefined && after !== undefined) throw new InvalidParametersError('give either --split-by or --split-after, not both')
  return by !== undefined ? { option: 'split-by', text: by } : after !== undefined ? { option: 'split-after', text: after } : undefined
}

/** Returns the column that divides the records, and the value that follows its name. */
export function findSplitColumn({ option, text }: ColumnSplit, fields: Field[], source: string): { field: Field; last?: string } {
  const [name, last] = option === 'split-after' && findField(fields, text) === undefined ? text.split(/=(?=[^=]*$)/) : [text]
  const [field, second] = findFields(fields, name!, source)
  if (second !== undefined) throw new InvalidParametersError(`--${option} takes one column, not ${quote(text)}`)
  if (field!.type !== 'number' && field!.type !== 'string') {
    throw new InvalidParametersError(`--${option} needs a column of numbers or text, but ${quote(field!.name)} is of type ${field!.type}`)
  }
  return { field: field!, ...(last !== undefined && { last }) }
}

/**
 * Divides the records by a column. Records with the same value always stay together. Those without a value are reported as bad and belong
 * to neither split. It takes 16 bytes of memory per record.
 *
 * @param rule - the share of the test split, which is met as closely as the values allow
 * @param source - names the data in messages
 * @throws InvalidParametersError if one of the splits would be empty
 */
export async function splitByColumn(
  split: ColumnSplit,
  rule: HoldOut | undefined,
  { format, index }: IndexedSplit,
  source: string,
  context: IndexContext
): Promise<{ train: Selection; test: Selection }> {
  const { field, last } = findSplitColumn(split, index.fields, source)
  const column = quote(field.name)
  if (last !== undefined && rule !== undefined) {
    throw new InvalidParametersError(
      '--split-after COLUMN=VALUE already fixes the size of the test split; omit the value or --test-fraction'
    )
  }
  const fraction = fractionOf(rule)
  const reader = new RecordSource(index, await formatNamed(format).open(index, context.storage), [field.name], true)
  try {
    const records = new SelectedRecords(reader, selectAll(index.count), context.signal)
    const keysOf = split.option === 'split-by' ? groupKeys : (await timeKeys(field.name, '--split-after', records, context)).keysOf
    const keys = await readKeys(field.name, 'decides the split', keysOf, records, context)
    const sorted = sortedKeys(keys)
    const limit = last === undefined ? lastTrainingKey(sorted, fraction) : parseLast(last, field, keysOf)
    const trained = firstWhere(sorted.length, i => sorted[i]! > limit)
    if (trained === 0 || (trained === sorted.length && fraction > 0)) {
      const reason = last === undefined ? 'fewer than two different values' : `${trained === 0 ? 'only' : 'no'} values after ${quote(last)}`
      throw new InvalidParametersError(`column ${column} of ${source} has ${reason}, so --${split.option} would leave one split empty`)
    }
    const { train, test } = splitAfter(keys, limit)
    if (test.count > 0) {
      const firstId = keys.indexOf(sorted[trained]!)
      const first = (await reader.read([firstId], [field.name], context.signal))[field.name]![0]
      const which =
        split.option === 'split-by'
          ? `${countDistinct(sorted.subarray(trained))} of the ${countDistinct(sorted)} groups in ${column}`
          : `the samples with ${column} from ${quote(String(first))} on`
      context.note(`the test split has ${which}: ${test.count} of ${counted(sorted.length, 'sample')}`)
    }
    return { train, test }
  } finally {
    await reader.close()
  }
}

/** Holds out the records with the highest keys, by default a fifth of them. A record whose key is NaN belongs to neither split. */
export function splitByKeys(keys: Float64Array, rule: HoldOut | undefined): { train: Selection; test: Selection } {
  return splitAfter(keys, lastTrainingKey(sortedKeys(keys), fractionOf(rule)))
}

function splitAfter(keys: Float64Array, limit: number): { train: Selection; test: Selection } {
  const [others, tested] = [idsWhere(keys, key => !(key <= limit)), idsWhere(keys, key => key > limit)]
  return {
    train: { count: keys.length - others.length, ids: others, except: true },
    test: { count: tested.length, ids: tested, except: false }
  }
}

function fractionOf(rule: HoldOut | undefined): number {
  return rule === undefined ? DEFAULT_FRACTION : 'every' in rule ? 1 / rule.every : rule.fraction
}

function sortedKeys(keys: Float64Array): Float64Array {
  return keys.filter(key => !Number.isNaN(key)).sort()
}

/** A group's place depends only on its name, so the split does not depend on the order of the records or on the job's seed. */
export const groupKeys: KeysOf = values => {
  // A column may be read as numbers for training and as text for a prediction.
  const names = Array.from(values, value => cleanNumber(value, PLAIN_CELLS)).map(name => (isMissing(name) ? '' : cleanText(String(name))))
  const hashes = hashRecords([names], names.length)
  return names.map((name, i) => (name === '' ? Number.NaN : hashes[i]!))
}

/**
 * Finds the spelling of a column's times, and the function that reads them.
 *
 * @param option - names the option that needs the times, in an error
 * @param trained - the spelling of a model's training data
 */
export async function timeKeys(
  name: string,
  option: string,
  records: SelectedRecords,
  { options, note, useNewTableRule = () => true }: IndexContext,
  trained?: TimeSpelling
): Promise<{ spelling: TimeSpelling; keysOf: KeysOf }> {
  const sample = await sampleTimes(name, records)
  const given = dateOrderOption(options)
  const found = findSpelling(name, sample, { given, trained })
  if (found === undefined) {
    const problem = timeOf(sample[0], { form: 'date', dateOrder: given })
    throw new InvalidParametersError(`${option} needs a column of numbers or dates, but ${quote(name)} has ${problem}`)
  }
  // Table rules 1 and 2 take all numbers as they are and drop fractions of a second.
  const isPlain = (value: Value) => /^\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.0+)?)?Z?)?$/.test(String(value))
  const isCurrent = (found.form === 'number' && found.decimal === undefined) || sample.every(isPlain) || useNewTableRule(3)
  const spelling = isCurrent || found.form === 'date' ? found : { form: 'number' }
  if (
    spelling.dateOrder !== undefined &&
    spelling.dateOrder !== (given ?? trained?.dateOrder) &&
    !sample.every(value => /\p{L}{3}/u.test(String(value)))
  ) {
    note(`the dates in column ${quote(name)} are read in the order ${spelling.dateOrder}; --data-option date-order changes that`)
  }
  const keyOf = (value: Value) => {
    const time = timeOf(value, spelling)
    return isCurrent || spelling.form !== 'date' || typeof time === 'string' ? time : Math.floor(time)
  }
  return { spelling, keysOf: values => Array.from(values, keyOf) }
}

/** Returns the key of each record, and reports those without one as bad. @param purpose - says what the column does, in that report */
export async function readKeys(
  name: string,
  purpose: string,
  keysOf: KeysOf,
  records: SelectedRecords,
  { bad }: IndexContext
): Promise<Float64Array> {
  const keys = new Float64Array(records.count).fill(Number.NaN)
  for await (const { ids, columns } of records.scan([name])) {
    const found = keysOf(columns[name]!)
    for (const [i, id] of ids.entries()) {
      const key = found[i]!
      if (typeof key === 'number' && !Number.isNaN(key)) keys[id] = key
      else bad(`${records.describe(id)}: ${quote(name)}, which ${purpose}, has ${typeof key === 'string' ? key : 'no value'}`)
    }
  }
  return keys
}

function parseLast(text: string, { name }: Field, keysOf: KeysOf): number {
  const key = keysOf([text])[0]
  if (typeof key === 'number' && !Number.isNaN(key)) return key
  throw new InvalidParametersError(`--split-after gives ${quote(name)} ${typeof key === 'string' ? key : 'no value'}`)
}

/** Returns the key after which the share of the records is nearest to `fraction`, without leaving a split empty if that can be avoided. */
function lastTrainingKey(sorted: Float64Array, fraction: number): number {
  if (fraction === 0) return Number.POSITIVE_INFINITY
  const wanted = Math.min(sorted.length - 1, Math.round(sorted.length * (1 - fraction)))
  const key = sorted[wanted]!
  const start = firstWhere(sorted.length, i => sorted[i]! >= key)
  const end = firstWhere(sorted.length, i => sorted[i]! > key)
  const isTested = start > 0 && (end === sorted.length || wanted - start <= end - wanted)
  return isTested ? sorted[start - 1]! : key
}

function idsWhere(keys: Float64Array, condition: (key: number) => boolean): Uint32Array {
  const ids = new Uint32Array(keys.reduce((count, key) => count + Number(condition(key)), 0))
  for (let id = 0, next = 0; id < keys.length; id++) if (condition(keys[id]!)) ids[next++] = id
  return ids
}

function countDistinct(sorted: Float64Array): number {
  return sorted.reduce((count, key, i) => count + Number(key !== sorted[i - 1]), 0)
}
