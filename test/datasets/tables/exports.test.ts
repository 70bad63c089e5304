// Tests tables as reporting tools and Hive export them.
import { join } from 'node:path'
import t from 'tap'
import { csvFormat } from '../../../datasets/formats/csv.ts'
import { xlsxFormat } from '../../../datasets/formats/xlsx.ts'
import { openDataset } from '../../../datasets/index.ts'
import { readAll } from './read.ts'

const REPORT = new URL('files/report.xlsx', import.meta.url).pathname

t.test('a workbook is read past its note, with its merged cells, and without the zeros that stand for uncomputed formulas', async t => {
  const { columns, notes } = await readAll(xlsxFormat, REPORT)
  t.strictSame(columns, {
    region: ['north', 'north', 'north', 'south', 'south', 'south'],
    month: [1, 2, 3, 1, 2, 3],
    sold: [0, 1, 2, 3, 4, 5],
    twice: new Array(6).fill(null),
    half: [0, 0.5, 1, 1.5, 2, 2.5]
  })
  t.match(notes, [/read the sheet 'Sales' and skipped 1 sheet: 'Note'/, /6 formulas without a stored result/])
  await t.rejects(openDataset(REPORT), { exitCode: 2, message: /no column named label.*skipped 1 sheet: 'Note'; --data-option sheet=/ })
  await t.rejects(openDataset(`${REPORT}?label=twice`), { exitCode: 2, message: /is missing.*6 formulas without a stored result/ })

  const stored = await openDataset(`${REPORT}?sheet=Sales&label=twice&input=region&task=regression&table-rules=2`, { isStoredUri: true })
  t.teardown(() => stored.close())
  const { inputs, labels } = await stored.train.load([1])
  t.same([[...inputs.data.data], [...labels.data]], [[0, 0, 1], [0]], 'a run of release 0.3.0 keeps its values')
})

t.test("Hive's delimiter is recognized, and can be given in the ways that Hive and Spark write it", async t => {
  const rows = ['1.5\x01Smith, J; "Jo"\x010', '\\N\x01"open\x011', '2\x01Lee\x011']
  const folder = t.testdir({ table: { '000000_0': `${rows.join('\n')}\n` } })
  const expected = { column1: [1.5, null, 2], column2: ['Smith, J; "Jo"', '"open', 'Lee'], column3: [0, 1, 1] }
  for (const option of ['', ...['hive', '%01', '\\x01', '\\001', '\\u0001', '^A'].map(text => `delimiter=${text}`)]) {
    t.strictSame((await readAll(csvFormat, join(folder, 'table'), option)).columns, expected, option)
  }
  const dataset = await openDataset(`${folder}/table?label=column3`)
  t.teardown(() => dataset.close())
  t.same([dataset.format, dataset.train.count], ['csv', 3])
})
