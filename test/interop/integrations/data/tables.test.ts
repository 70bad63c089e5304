// starts processes
import { execFile } from 'node:child_process'
import { readdirSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import t from 'tap'
import { arrowFormat } from '../../../../datasets/formats/arrow.ts'
import { csvFormat } from '../../../../datasets/formats/csv.ts'
import { jsonFormat } from '../../../../datasets/formats/json.ts'
import { parquetFormat } from '../../../../datasets/formats/parquet.ts'
import type { Format } from '../../../../datasets/formats/types.ts'
import { readAll } from '../../../datasets/tables/read.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('pyarrow', 'pandas', 'sklearn', 'PIL')

await t.test('tables written by Python', { skip: python.skip, timeout: 300_000 }, async t => {
  const folder = t.testdir()
  const expected = JSON.parse(await runPython(python.path, new URL('tables.py', import.meta.url), [folder]))
  const filesIn = (name: string) => readdirSync(join(folder, name)).map(file => [file, join(folder, name, file)])

  await t.test('every Parquet type, codec and encoding gives the values that pyarrow wrote', async t => {
    for (const [name, path] of filesIn('types')) t.strictSame((await readAll(parquetFormat, path)).columns, expected.types, name)
    const { fields } = await readAll(parquetFormat, join(folder, 'types/snappy.parquet'))
    t.strictSame(fields.matrix, { name: 'matrix', type: 'array', elements: 'uint8', shape: [2, 3] })
    t.strictSame(fields.tokens, { name: 'tokens', type: 'array', elements: 'integer', shape: [-1] })
    t.equal(fields.binary.type, 'bytes')
  })

  await t.test('Arrow files and streams give the same values and types as Parquet', async t => {
    const { fields } = await readAll(parquetFormat, join(folder, 'types/snappy.parquet'))
    for (const [name, path] of filesIn('arrow')) {
      const found = await readAll(arrowFormat, path)
      t.strictSame(found.columns, expected.types, name)
      // Parquet counts a null as one item, so it takes lists of one item or none for a fixed size.
      const differing = { category: { ...fields.category, isCategorical: true }, 'point.y': { ...fields['point.y'], shape: [-1] } }
      t.strictSame(found.fields, { ...fields, ...differing }, name)
    }
  })

  await t.test('one large row group is divided into blocks that together hold every row once', async t => {
    for (const [name, path] of filesIn('large')) {
      const { index, columns, describe } = await readAll(parquetFormat, path)
      t.ok(index.blocks && index.blocks.length >= 5, `${name} has ${index.blocks?.length} blocks`)
      const isRight = (id: unknown, row: number) => {
        const list = columns.list[row] as number[]
        return (
          id === row &&
          columns.odd[row] === (row % 2 ? row : null) &&
          list.length === row % 200 &&
          list.every((item, i) => item === row + i)
        )
      }
      t.equal(columns.id.filter(isRight).length, 60_000)
      t.match(describe(59_999), /, row 60000$/)
    }
  })

  await t.test('a Hugging Face folder has images, class names and splits', async t => {
    const { fields, columns, test, notes } = await readAll(parquetFormat, join(folder, 'hub'))
    t.strictSame([fields.image.type, fields.raw.type, fields.label.classes?.names], ['image', 'image', ['cat', 'dog']])
    t.strictSame(columns.image, expected.images)
    t.equal(test?.index.count, 2)
    t.strictSame(notes, ["skipped 1 column: 'tags' (a list of strings)"])
  })

  await t.test('files with differing schemas are matched by column name', async t => {
    const { columns, fields, notes } = await readAll(parquetFormat, join(folder, 'differing'))
    t.strictSame(columns, { x: [1, 2, 0.5], y: ['p', 'q', null], z: [null, null, 7] })
    t.equal(fields.x.elements, 'float')
    t.match(notes, [/1 column: 'y' \(not in .*b\.parquet\)/])
    await t.rejects(readAll(parquetFormat, join(folder, 'conflict')), /'x' has numbers in .*a\.parquet but strings in .*b\.parquet/)
  })

  await t.test('a pandas frame is the same in every format', async t => {
    for (const [name, path] of filesIn('pandas')) {
      const format: Format = name.includes('.json') ? jsonFormat : name.endsWith('.parquet') ? parquetFormat : csvFormat
      t.strictSame((await readAll(format, path)).columns, expected.frame, name)
    }
  })

  await t.test("scikit-learn's breast-cancer table trains to 94 %", async t => {
    const launcher = fileURLToPath(new URL('../../../../cli/launcher.mjs', import.meta.url))
    const command = 'train --model mlp?hidden=32 --data table.csv --label target --test-fraction 0.2 --epochs 30 --json'.split(' ')
    const env = { ...process.env, XDG_STATE_HOME: join(folder, 'state'), XDG_CACHE_HOME: join(folder, 'cache') }
    const { stdout } = await promisify(execFile)(process.execPath, [launcher, ...command], { cwd: folder, env, maxBuffer: 2 ** 26 })
    const { accuracy } = JSON.parse(stdout.trim().split('\n').at(-1) ?? '')
    t.ok(accuracy >= 0.94, `the test accuracy is ${accuracy}`)
  })
})
