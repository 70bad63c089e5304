// Spark, Hive and pyarrow store a partition column in the names of folders, such as `label=3/`, and not in the files.
import { unescape as decodePercent } from 'node:querystring'
import type { FileEntry } from '../../storage/types.ts'
import type { Field, Value } from '../types.ts'

const NULL_PARTITION = '__HIVE_DEFAULT_PARTITION__'

function partitionsOf({ name, partitions }: FileEntry): Map<string, string | number | null> {
  if (partitions !== undefined) return new Map(Object.entries(partitions))
  const folders = [...name.matchAll(/(?<=^|\/)([^/=]+)=([^/]*)(?=\/)/g)]
  return new Map(folders.map(([, key, value]) => [decodePercent(key), value === NULL_PARTITION ? null : decodePercent(value)]))
}

function toNumber(text: string | number): number {
  if (typeof text === 'number') return text
  return text === 'true' ? 1 : text === 'false' ? 0 : /^-?\d+(\.\d+)?(e[-+]?\d+)?$/i.test(text) ? Number(text) : Number.NaN
}

/** Returns the partition columns of the files, except for those that the files also store. */
export function partitionFields(files: FileEntry[], stored: Field[]): Field[] {
  const byName = Map.groupBy(
    files.flatMap(file => [...partitionsOf(file)]),
    ([name]) => name
  )
  for (const { name } of stored) byName.delete(name)
  const source = 'the names of the folders'
  const declaredText = (name: string) => files.some(file => typeof file.partitions?.[name] === 'string')
  return [...byName].map(([name, pairs]): Field => {
    const texts = pairs.flatMap(([, text]) => text ?? [])
    if (declaredText(name) || texts.some(text => Number.isNaN(toNumber(text)))) return { name, type: 'string', source }
    return { name, type: 'number', elements: texts.some(text => String(text).includes('.')) ? 'float' : 'integer', source }
  })
}

/** Returns the values of a field that a file does not store: its partition's value, or else missing values. */
export function partitionValues(file: FileEntry, field: Field, rows: number): ArrayLike<Value> {
  const text = partitionsOf(file).get(field.name) ?? null
  if (field.type === 'number') return new Float64Array(rows).fill(toNumber(text ?? ''))
  return new Array(rows).fill(field.type === 'string' ? text : null)
}
