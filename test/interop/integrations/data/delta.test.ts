// starts processes
import { join } from 'node:path'
import t from 'tap'
import { parquetFormat } from '../../../../datasets/formats/parquet.ts'
import { openDataset } from '../../../../datasets/index.ts'
import { readAll } from '../../../datasets/tables/read.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('pyarrow', 'deltalake')

type Row = Record<string, unknown>

await t.test('Delta tables have the rows that the deltalake package reads', { skip: python.skip, timeout: 300_000 }, async t => {
  const folder = t.testdir()
  const expected: Record<string, Row[]> = JSON.parse(await runPython(python.path, new URL('delta.py', import.meta.url), [folder]))
  for (const [name, rows] of Object.entries(expected)) {
    const { columns, test } = await readAll(parquetFormat, join(folder, name))
    const found = columns.id.map((_, i) => Object.fromEntries(Object.entries(columns).map(([column, values]) => [column, values[i]])))
    t.strictSame(
      found.sort((a, b) => Number(a.id) - Number(b.id)),
      rows.map(row => ({ ...row, sold: Number(row.sold) })),
      name
    )
    t.equal(test, undefined)
  }
  const count = async (uri: string) => {
    const dataset = await openDataset(join(folder, uri))
    await dataset.close()
    return dataset.train.count
  }
  t.equal(await count('plain/*.parquet'), expected.plain.length, 'a glob pattern leaves out removed files too')
  t.equal(await count('partitioned/year=2021'), expected.partitioned.filter(row => row.year === 2021).length, 'and so does one partition')
})
