// Models of small tables, and random rows for them in the spellings that files and programs produce.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import * as fc from 'fast-check'
import { parquetWriteBuffer } from 'hyparquet-writer'
import { DESCRIPTION_KEY, describeDataset, type ModelDescription, openDataset, parseDescription } from '../../../datasets/index.ts'
import { buildNamedModel, exportModel, initialise, parameterLayout } from '../../../models/index.ts'

export type Cell = string | number | null
export type Row = Record<string, Cell>

/** A row as it may be written, and the same row with the plainest spelling of each value. */
export interface SpelledRow {
  written: Row
  plain: Row
}

export interface TableModel {
  name: string
  bytes: Uint8Array
  description: ModelDescription
  rows: fc.Arbitrary<SpelledRow>
}

const REGIONS = ['NA', 'EU', 'São Paulo', 'a.b (c)', 'two\nlines']
const ZIPS = ['02134', '94110', '3.1', '3.10']
const DAY_MS = 86_400_000

export function toCsv(rows: Row[], delimiter = ','): string {
  const cell = (value: Cell) => (typeof value === 'string' && /[",;\r\n]/.test(value) ? `"${value.replaceAll('"', '""')}"` : (value ?? ''))
  return [Object.keys(rows[0]), ...rows.map(Object.values)].map(cells => `${cells.map(cell).join(delimiter)}\n`).join('')
}

export function toJsonLines(rows: Row[]): string {
  return rows.map(row => `${JSON.stringify(row)}\n`).join('')
}

/** A column that mixes numbers and text is stored as text, with the given decimal mark. */
export function toParquet(rows: Row[], mark = '.'): Uint8Array {
  const columnData = Object.keys(rows[0]).map(name => {
    const data = rows.map(row => row[name])
    if (data.every(value => typeof value !== 'string')) return { name, data, type: 'DOUBLE' as const }
    const toText = (value: Cell) => (typeof value === 'number' && name === 'amount' ? String(value).replace('.', mark) : value?.toString())
    return { name, data: data.map(value => toText(value) ?? null), type: 'STRING' as const }
  })
  return new Uint8Array(parquetWriteBuffer({ columnData }))
}

/** Returns an untrained model with the description of some data. Preprocessing does not depend on the weights. */
export async function describedModel(uri: string): Promise<Pick<TableModel, 'bytes' | 'description'>> {
  const dataset = await openDataset(uri)
  await dataset.close()
  const graph = buildNamedModel('mlp?hidden=16', dataset)
  const layout = parameterLayout(graph)
  const parameters = new Float32Array(layout.total)
  initialise(layout, 1, parameters)
  const json = JSON.stringify(describeDataset(dataset))
  return { bytes: exportModel(graph, layout, parameters, { [DESCRIPTION_KEY]: json }), description: parseDescription(json) }
}

function trainingRows(): Row[] {
  return Array.from({ length: 60 }, (_, i) => ({
    n: i,
    amount: i % 11 === 0 ? null : i * 37.25,
    region: i % 7 === 0 ? null : ` ${REGIONS[i % 5]}`,
    zip: ZIPS[i % 4],
    day: i % 13 === 0 ? null : new Date(Date.UTC(2020, 0, 1) + i * 17.3 * DAY_MS).toISOString(),
    label: i % 2 === 0 ? 'yes' : 'no'
  }))
}

type Spelled = [written: Cell, plain: Cell]

function rowsFor({ missing, mark, hasNa }: { missing: string[]; mark: string; hasNa: boolean }): fc.Arbitrary<SpelledRow> {
  const spaces = fc.constantFrom('', '', ' ', '  ', '\t', '\u00a0')
  const padded = (cells: fc.Arbitrary<Spelled>) =>
    fc
      .tuple(spaces, cells, spaces)
      .map(([before, [text, plain], after]): Spelled => [typeof text === 'string' ? before + text + after : text, plain])
  const absent = fc.constantFrom<Cell>(null, '', ...missing).map((text): Spelled => [text, null])
  const column = (...cells: fc.Arbitrary<Spelled>[]) => padded(fc.oneof(...cells, ...cells, absent))
  const spellings = (plain: Cell, ...others: Cell[]) => fc.constantFrom(plain, ...others).map((text): Spelled => [text, plain])
  const amounts = fc.integer({ min: -100_000, max: 3_000_000 }).map(thousandths => thousandths / 1000)
  const times = fc.integer({ min: -2e9, max: 2 ** 31 - 1 }).map(seconds => new Date(2000 * seconds).toISOString())
  const cells = fc.record({
    n: fc.nat(100).map((n): Spelled => [n, n]),
    amount: column(amounts.chain(amount => spellings(amount, String(amount).replace('.', mark)))),
    region: column(
      fc.constantFrom(...REGIONS.slice(hasNa ? 0 : 1)).chain(name => spellings(name, name.normalize('NFD'), name.replace('\n', '\r\n'))),
      fc.constantFrom('aXb (c)', 'eu', 'Mars', '7').map((text): Spelled => [text, 'unknown'])
    ),
    zip: column(
      spellings('02134', 2134, '2134.0'),
      spellings('94110', 94110, '94110.0', '+94110.00'),
      spellings('3.1', 3.1),
      spellings('3.10')
    ),
    day: column(times.chain(time => spellings(time, time.replace('T', ' ').slice(0, 19), time.replace('.000Z', '+00:00'))))
  })
  const pick = (row: Record<string, Spelled>, i: number) => Object.fromEntries(Object.entries(row).map(([name, cell]) => [name, cell[i]]))
  return cells.map(row => ({ written: pick(row, 0), plain: pick(row, 1) }))
}

/** Returns a model of a Parquet file, in which `NA` is a category, and one of a German CSV file with its own words for missing values. */
export async function tableModels(folder: string): Promise<(TableModel & { mark: string })[]> {
  const [parquet, csv] = ['train.parquet', 'train.csv'].map(name => join(folder, name))
  writeFileSync(parquet, toParquet(trainingRows()))
  const german = trainingRows().map(row => ({ ...row, amount: String(row['amount'] ?? -999).replace('.', ',') }))
  writeFileSync(csv, toCsv(german, ';'))
  const sources = [
    { name: 'parquet', uri: `${parquet}?dates=day`, missing: ['?', 'null', 'N/A'], mark: '.', hasNa: true },
    { name: 'csv', uri: `${csv}?dates=day&categorical=zip&na=NA&na=-999`, missing: ['NA', '-999'], mark: ',', hasNa: false }
  ]
  return await Promise.all(
    sources.map(async ({ name, uri, ...style }) => ({ name, mark: style.mark, rows: rowsFor(style), ...(await describedModel(uri)) }))
  )
}

export function largestDifference(actual: number[], expected: number[]): number {
  return actual.length === expected.length ? Math.max(...actual.map((value, i) => Math.abs(value - expected[i]))) : Number.POSITIVE_INFINITY
}
