// Copies columns of the data into a batch, so that predictions can be joined with their rows.
import { InvalidParametersError } from '../../common/index.ts'
import { isMissing } from '../encodings/cleaning.ts'
import { quote } from '../formats/tables/common.ts'
import type { Columns, Field } from '../formats/types.ts'
import type { KeptColumn } from '../types.ts'
import { findFields } from './choose-fields.ts'

/** @throws InvalidParametersError if a column does not exist, or does not have one number or text in each row */
export function findKeptFields(lists: string[], fields: Field[], source: string): Field[] {
  const kept = [...new Set(lists.flatMap(list => findFields(fields, list, source)))]
  const other = kept.find(({ type }) => type !== 'number' && type !== 'string')
  if (other === undefined) return kept
  throw new InvalidParametersError(`--keep copies numbers and text, but ${quote(other.name)} in ${source} is of type ${other.type}`)
}

/** @throws InvalidParametersError if an integer has been rounded, because it would identify another row */
export function keptColumn({ name, type, elements, classes }: Field, columns: Columns): KeptColumn {
  const values = Array.from(columns[name], value => (isMissing(value) ? null : (value as string | number)))
  if (type === 'string') return { name, type, values }
  const names = classes?.names
  if (names !== undefined) return { name, type: 'string', values: values.map(index => names[index as number] ?? null) }
  // A word among numbers is a missing value or a bad record.
  const numbers = values.map(value => (typeof value === 'number' ? value : null))
  if (elements === undefined || elements === 'float') return { name, type: 'double', values: numbers }
  if (numbers.every(value => value === null || Number.isSafeInteger(value))) return { name, type: 'integer', values: numbers }
  throw new InvalidParametersError(`--keep cannot copy ${quote(name)} exactly, because it has integers beyond 2^53; store them as text`)
}
