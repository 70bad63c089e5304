// starts processes
import { execFile } from 'node:child_process'
import { readdirSync, readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import sharp from 'sharp'
import t from 'tap'
import { arrowFormat } from '../../../../datasets/formats/arrow.ts'
import { csvFormat } from '../../../../datasets/formats/csv.ts'
import { jsonFormat } from '../../../../datasets/formats/json.ts'
import type { Format } from '../../../../datasets/formats/types.ts'
import { xlsxFormat } from '../../../../datasets/formats/xlsx.ts'
import { openDataset } from '../../../../datasets/index.ts'
import { readAll } from '../../../datasets/tables/read.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('pyarrow', 'pandas', 'openpyxl', 'datasets', 'PIL')

function formatOf(name: string): Format {
  if (/feather|saved/.test(name)) return arrowFormat
  return name.includes('.json') ? jsonFormat : name.endsWith('.xlsx') ? xlsxFormat : csvFormat
}

await t.test('files written by pandas, openpyxl and Hugging Face datasets', { skip: python.skip, timeout: 300_000 }, async t => {
  const folder = t.testdir()
  const expected = JSON.parse(await runPython(python.path, new URL('formats.py', import.meta.url), [folder]))

  await t.test('a frame is recognized and has the same values and order in every format', async t => {
    for (const name of readdirSync(join(folder, 'frame'))) {
      const path = join(folder, 'frame', name)
      t.strictSame((await readAll(formatOf(name), path)).columns, expected.frame, name)
      const dataset = await openDataset(path)
      t.equal(dataset.train.count, 120, name)
      await dataset.close?.()
    }
  })

  await t.test('a ZIP archive is read like a folder', async t => {
    const path = join(folder, 'splits.zip')
    const { columns, test, describe } = await readAll(csvFormat, path)
    t.strictSame([columns.size, test?.columns.size], [expected.frame.size.slice(0, 100), expected.frame.size.slice(100)])
    t.match(describe(0), /splits\.zip\/data\/train\.csv, row 2$/)
    t.equal((await readAll(csvFormat, path, 'member=data/test.csv')).index.count, 20)
    await t.rejects(readAll(csvFormat, path, 'member=test.csv'), /has no member 'test.csv'; it has 3 members/)
  })

  await t.test('a large Feather file is read in blocks', async t => {
    const { columns } = await readAll(arrowFormat, join(folder, 'large.feather'))
    const isRight = (id: unknown, row: number) => id === row && columns.step[row] === row % 1000 && Number(columns.noise[row]) < 1
    t.equal(columns.id.filter(isRight).length, 200_000)
  })

  await t.test('a workbook gives dates as text and numbers as stored, and reports what it leaves out', async t => {
    const path = join(folder, 'book.xlsx')
    const { columns, notes, describe } = await readAll(xlsxFormat, path)
    t.strictSame(columns, {
      day: ['2024-02-29', '1999-12-31T23:59:59', '2024-03-01'],
      time: ['08:30:00', '17:00:00', '09:00:00'],
      share: [0.125, 1.234, null],
      twice: [null, 3, 4],
      note: ['first', null, 'last']
    })
    t.match(notes, [/read the sheet 'Sales' and skipped 2 sheets/, /1 formula without a stored result/, /1 title row: 'Report'/])
    t.match(describe(1), /book\.xlsx, row 5$/)
    t.strictSame((await readAll(xlsxFormat, path, 'sheet=Other')).columns, { column1: [1], column2: [2] })
    await t.rejects(readAll(xlsxFormat, path, 'sheet=sales'), /has no sheet 'sales'; it has 3 sheets: 'Cover', 'Sales', 'Other'/)
  })

  await t.test('a saved DatasetDict has images, class names and splits, and none of the files that were left beside them', async t => {
    const { fields, columns, test, notes } = await readAll(arrowFormat, join(folder, 'pictures'))
    t.strictSame([fields.image.type, fields.label.classes?.names], ['image', ['dark', 'light']])
    const shadeOf = async (hex: unknown) =>
      (
        await sharp(Buffer.from(String(hex), 'hex'))
          .raw()
          .toBuffer()
      )[0]
    t.strictSame(await Promise.all([...columns.image, ...test!.columns.image].map(shadeOf)), expected.shades)
    t.match(notes, [/^skipped 3 files that are not part of the saved dataset/])
  })

  await t.test('a model trains on a saved dataset and predicts the same for every format', async t => {
    const launcher = fileURLToPath(new URL('../../../../cli/launcher.mjs', import.meta.url))
    const env = { ...process.env, XDG_STATE_HOME: join(folder, 'state'), XDG_CACHE_HOME: join(folder, 'cache') }
    const mesh = (command: string) => promisify(execFile)(process.execPath, [launcher, ...command.split(' ')], { cwd: folder, env })
    await mesh('train --model mlp?hidden=8 --data frame/saved --test-data frame/parts.csv.xz --epochs 2 --batch 8 --out run')
    const outputs: string[] = []
    for (const name of ['table.xlsx', 'default.json']) {
      await mesh(`predict run --data frame/${name} --out ${name}.csv`)
      outputs.push(readFileSync(join(folder, `${name}.csv`), 'utf8'))
    }
    t.equal(outputs[0].trim().split('\n').length, 121)
    t.equal(outputs[1], outputs[0])
  })

  await t.test('a saved dataset that lacks a shard is refused', async t => {
    rmSync(join(folder, 'pictures/train/data-00001-of-00002.arrow'))
    await t.rejects(openDataset(join(folder, 'pictures')), /state\.json needs data-00001-of-00002\.arrow, which is missing/)
  })
})
