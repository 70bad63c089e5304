// runs long

import assert from 'node:assert/strict'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import * as fc from 'fast-check'
import t from 'tap'
import type { TableSettings } from '../../../datasets/encodings/table.ts'
import { describeDataset, type ModelDescription, type OpenOptions, openDataset } from '../../../datasets/index.ts'
import { withPreprocessing } from '../../../inference/export/with-preprocessing.ts'
import { Predictor } from '../../../inference/predictor.ts'
import { withInputTypes } from '../../../inference/pytorch-model.ts'
import { type floatsOf, interpret, predictionsOf } from '../../../inference/scores.ts'
import { fromRaw, mapValues, type Tensors, toRaw } from '../../../inference/serving/tensors.ts'
import * as ort from '../../../training/platform/onnx-runtime.ts'
import { listenFor } from '../../../web/serving/server.ts'
import { testSeed } from '../../seed.ts'
import { type Cell, describedModel, largestDifference, type Row, tableModels, toCsv, toJsonLines, toParquet } from './same-rows.ts'

const SEED = testSeed()
t.comment(`seed ${SEED}`)
const folder = t.testdir()

let files = 0
function write(extension: string, contents: string | Uint8Array): string {
  const path = join(folder, `${files++}.${extension}`)
  writeFileSync(path, contents)
  return path
}

async function read(uri: string, options: OpenOptions = {}) {
  const dataset = await openDataset(uri, options)
  try {
    const batch = await dataset.train.load([...Array(dataset.train.count).keys()])
    const { data, shape } = batch.inputs['data']
    const split = (values: ArrayLike<number>) =>
      Array.from(batch.ids, i => Array.from(values).slice((i * values.length) / shape[0], ((i + 1) * values.length) / shape[0]))
    const { columns } = dataset.preprocessing!.inputs[0].settings as TableSettings
    const [description, notes] = [describeDataset(dataset), dataset.notes!.join('\n')]
    return { dataset, batch, rows: split(data), labels: split(batch.labels.data), columns, description, notes }
  } finally {
    await dataset.close()
  }
}

/** Builds rows from lists of cells, and adds a label. */
function table(columns: Record<string, Cell[]>): Row[] {
  return Object.values(columns)[0].map((_, i) => ({ ...mapValues(columns, cells => cells[i]), label: i % 2 }))
}

/** Starts the HTTP server of a model that runs in this process. */
async function serve(bytes: Uint8Array, description: ModelDescription) {
  const predictor = await Predictor.load(bytes)
  const { inputs, outputs, scores } = predictor.model
  const interpretation = interpret(predictor.model, description)
  const run = async (tensors: Tensors) =>
    mapValues(await predictor.run(mapValues(tensors, fromRaw)), ({ shape, data }, name) => toRaw(name, 'float32', shape, data))
  const signature = { version: 1, inputs, outputs, scores: scores.name, interpretation, description }
  const { url, token, close } = await listenFor({ name: 'm', signature, ready: true, run }, { port: 0 })
  const post = async (rows: Row[], query = '') => {
    const headers = { authorization: `Bearer ${token}`, 'content-type': 'application/json' }
    const response = await fetch(`${url}/v2/models/m/predict${query}`, { method: 'POST', headers, body: JSON.stringify({ rows }) })
    return (await response.json()) as { predictions: { scores: number[] }[]; error?: string }
  }
  return { predictor, interpretation, post, close: () => Promise.all([close(), predictor.close()]) }
}

/** Runs an exported model. Text is passed as it was written, and numbers and dates as a program would have parsed them. */
async function runExported(session: ort.InferenceSession, written: Row[], plain: Row[]) {
  const numbers = (values: number[]) => new ort.Tensor('float64', values, [values.length])
  const texts = (name: string) =>
    new ort.Tensor(
      'string',
      written.map(row => String(row[name] ?? '')),
      [written.length]
    )
  const outputs = await session.run({
    n: numbers(plain.map(row => row['n'] as number)),
    amount: numbers(plain.map((row, i) => Number(row['amount'] ?? (String(written[i]['amount']).includes('-999') ? -999 : Number.NaN)))),
    region: texts('region'),
    zip: texts('zip'),
    day: numbers(plain.map(row => Date.parse(String(row['day'])) / 1000))
  })
  const { type, data, dims } = outputs[session.outputNames[0]]
  return { type, data: data as Float32Array, shape: [...dims] }
}

t.test('any row gives the same scores from CSV, JSON Lines, Parquet, HTTP and the exported model', async t => {
  for (const { name, bytes, description, rows, mark } of await tableModels(folder)) {
    const { predictor, interpretation, post, close } = await serve(bytes, description)
    const exported = await ort.InferenceSession.create(withPreprocessing(bytes, description))
    t.teardown(() => Promise.all([close(), exported.release()]))
    const probabilities = (output: Parameters<typeof floatsOf>[0]) => [...(predictionsOf(output, interpretation)[1].values as Float32Array)]
    const scoresOf = async (path: string) => {
      const { batch } = await read(path, { describedBy: description, labels: 'none' })
      return probabilities(Object.values(await predictor.run(batch.inputs))[0])
    }
    const property = fc.property(fc.array(rows, { minLength: 1, maxLength: 6 }), async spelled => {
      const [written, plain] = [spelled.map(row => row.written), spelled.map(row => row.plain)]
      const inText = written.map(row => ({ ...row, amount: row['amount']?.toString().replace('.', mark) ?? null }))
      const expected = await scoresOf(write('parquet', toParquet(plain)))
      const found = {
        csv: await scoresOf(write('csv', toCsv(inText, mark === ',' ? ';' : ','))),
        jsonl: await scoresOf(write('jsonl', toJsonLines(written))),
        parquet: await scoresOf(write('parquet', toParquet(written, mark))),
        http: (await post(written)).predictions.flatMap(prediction => prediction.scores),
        exported: probabilities(await runExported(exported, written, plain))
      }
      for (const [way, scores] of Object.entries(found)) assert.ok(largestDifference(scores, expected) < 1e-5, `${way} differs`)
    })
    await t.resolves(fc.assert(property, { seed: SEED, numRuns: 40 }), `a model that was trained on ${name}`)
  }
})

t.test('a category is never missing, also for a model whose description has no cleaning', async t => {
  const { description, notes } = await read(write('parquet', toParquet(table({ region: ['EU', 'NA', null, ' US'] }))))
  t.match(notes, /'NA' is a category of column 'region'/)
  const released = { ...description, preprocessing: { ...description.preprocessing, cleaning: undefined } }
  const csv = write('csv', 'region,other\nNA,1\nN/A,2\nUS,3\nMars,4\n')
  for (const describedBy of [description, released]) {
    const { rows, notes } = await read(csv, { describedBy })
    t.same(
      rows.map(row => row.indexOf(1)),
      [2, 3, 0, -1]
    )
    t.match(notes, /in 1 of 4 rows, 'region' has a category that the model does not know, such as 'Mars'/)
  }
})

t.test('separate test data in another format has the categories of the training data', async t => {
  const rows = table({ region: ['NA', 'EU'], code: ['007', '7'] })
  const dataset = await openDataset(`${write('parquet', toParquet(rows))}?test-data=${write('csv', toCsv(rows))}`)
  t.teardown(() => dataset.close())
  t.same((await dataset.test.load([0, 1])).inputs, (await dataset.train.load([0, 1])).inputs)
})

t.test('spellings of one category are merged, except in a run that began without that', async t => {
  const path = write('parquet', toParquet(table({ zip: ['94110', '94110.0', ' 94110', '3.1', '3.10', '', null] })))
  const merged = await read(path)
  t.match(merged.columns, [{ categories: { length: 4, ...['3.1', '3.10', '94110', null] } }])
  t.same(
    merged.rows.map(row => row.indexOf(1)),
    [2, 2, 2, 0, 1, 3, 3]
  )
  t.match(merged.notes, /'94110.0' counts as '94110'/)
  t.equal(merged.dataset.uri, `${path}?table-rules=2`)
  t.same((await read(merged.dataset.uri, { isStoredUri: true })).rows, merged.rows)
  const stored = await read(path, { isStoredUri: true })
  t.same([stored.dataset.uri, stored.rows.map(row => row.indexOf(1))], [path, [4, 5, 1, 2, 3, 0, 6]])
  t.same((await read(`${path}?table-rules=1`)).rows, stored.rows)
})

t.test('a model remembers its decimal mark, unless a file shows another', async t => {
  const training = write('csv', 'x;label\n1,234;0\n2,345;1\n')
  const { description } = await read(`${training}?decimal=comma&standardize=0`)
  const released = { ...description, preprocessing: { ...description.preprocessing, cleaning: undefined } }
  for (const describedBy of [description, released]) {
    const valueIn = async (extension: string, text: string, query = '') =>
      (await read(write(extension, text) + query, { describedBy })).rows[0][0]
    t.equal(await valueIn('csv', 'x;y\n1,250;0\n'), 1.25)
    t.equal(await valueIn('csv', 'x,y\n"1,250",0\n'), 1.25)
    t.equal(await valueIn('jsonl', '{"x":"1,250"}\n'), 1.25)
    t.equal(await valueIn('csv', 'x,y\n1.25,0\n'), 1.25)
    t.equal(await valueIn('jsonl', '{"x":"1,250"}\n', '?decimal=point'), 1250)
    await t.rejects(valueIn('jsonl', '{"x":"1.25"}\n'), { exitCode: 2, message: /needs --data-option decimal=point/ })
  }
})

t.test('strings of digits in JSON are text if one has a leading zero', async t => {
  const { columns } = await read(write('jsonl', toJsonLines(table({ zip: ['02134', '94110'], age: ['31', '45'] }))))
  t.match(columns, [{ categories: ['02134', '94110'] }, { kind: 'number', mean: 38 }])
})

t.test('a CSV column with leading zeros, and a category that may be the word NA, are reported with their options', async t => {
  const path = write('csv', toCsv(table({ zip: ['02134', '94110', '94110'], region: ['EU', 'NA', 'US'] })))
  const { notes } = await read(path)
  t.match(notes, /'02134' has a leading zero; .* --data-option categorical=zip/)
  t.match(notes, /if a word such as NA is a category, pass --data-option na=/)
  const { columns } = await read(`${path}?categorical=zip&na=`)
  t.match(columns, [{ categories: ['02134', '94110'] }, { categories: ['EU', 'NA', 'US'] }])
})

t.test('dates become features, and their order is never guessed', async t => {
  const dates = (cells: Cell[], query = '') => read(`${write('csv', toCsv(table({ day: cells })))}?dates=day${query}`)
  const spellings = ['2024-02-29', '20240229', '29/02/2024', '29.2.2024', 'Feb 29, 2024', '29-February-2024', '2024-02-29T02:00+02:00']
  const { rows, notes, description } = await dates(spellings)
  const thursday = [0, 0, 1, ...Array(10).fill(0), Math.fround(13 / 15), 0, 0, 0, 1, 0, 0, 0]
  t.same(rows, Array(spellings.length).fill(thursday))
  t.match(notes, /read in the order dmy/)
  t.same((await read(write('csv', 'day,x\n01/02/2024,1\n'), { describedBy: description })).rows[0].slice(1, 3), [0, 1])
  const evening = (await dates(['2024-01-01 6:00 PM', '2024-01-01 18:00:00', null])).rows
  t.same([evening[0], Math.round(evening[0][21]), evening[2]], [evening[1], -1, [...Array(23).fill(0), 1]])

  const ambiguous = ['03/04/2024', '05/06/2024']
  await t.rejects(dates(ambiguous), { exitCode: 2, message: /do not show their order; pass --data-option date-order=dmy/ })
  await t.rejects(dates(['13/04/24', '14/06/24']), /do not show their order/)
  t.equal((await dates(ambiguous, '&date-order=mdy')).rows[0].indexOf(1, 1), 3)
  await t.rejects(dates(['13/04/2024', '04/13/2024']), /dates in different orders/)
  await t.rejects(dates(['2023-02-28', '2023-02-29']), /row 3: column 'day' has '2023-02-29', which is not a date/)
  await t.rejects(dates([1709164800000, 1709251200000]), /'1709164800000', which is not a date/)
  const describedBy = (await dates(['2024-01-01', '2024-06-01'])).description
  const later = write('csv', 'day,x\n03/04/2024,1\n')
  await t.rejects(read(later, { describedBy }), /can mean several days/)
  t.equal((await read(`${later}?date-order=dmy`, { describedBy })).rows[0][4], 1)
  const unasked = await read(write('csv', toCsv(table({ day: ['2024-01-01', '2024-06-01'], x: [1, 2] }))))
  t.match(unasked.notes, /--data-option dates=day turns the dates in 'day' into features/)
})

t.test('kept columns are copied exactly', async t => {
  const { bytes, description } = await describedModel(write('csv', toCsv(table({ x: [1, 2] }))))
  const kept = async (path: string, ...keep: string[]) => (await read(path, { describedBy: description, labels: 'none', keep })).batch.kept
  const csv = write('csv', 'key,x\n007,0.1\nNA,2\n12345678901234567890,3\n,4\n')
  t.same(await kept(csv, 'key,x'), [
    { name: 'key', type: 'string', values: ['007', 'NA', '12345678901234567890', null] },
    { name: 'x', type: 'double', values: [0.1, 2, 3, 4] }
  ])
  const numbers = await read(write('csv', 'x\n7\nNA\n12\n'), { describedBy: description, labels: 'none' })
  for (const path of [write('csv', 'x\n07\nNA\n12\n'), write('jsonl', '{"x":"07"}\n{"x":"NA"}\n{"x":12}\n')]) {
    const { batch } = await read(path, { describedBy: description, labels: 'none', keep: ['X'] })
    t.same(batch.kept, [{ name: 'x', type: 'string', values: ['07', 'NA', '12'] }], "an input's leading zeros stay")
    t.same(batch.inputs, numbers.batch.inputs, 'the model still gets its numbers')
  }
  await t.rejects(kept(csv, 'kye'), { exitCode: 2, message: /has no column 'kye'/ })
  await t.rejects(kept(write('jsonl', '{"x":1,"key":12345678901234567890}\n'), 'key'), /integers beyond 2\^53/)
  await t.rejects(kept(write('jsonl', '{"x":1,"key":[1,2]}\n'), 'key'), /copies numbers and text/)

  const { post, close } = await serve(bytes, description)
  t.teardown(close)
  const row = { id: 7, code: '007', x: 1, scores: 0 }
  t.hasStrict((await post([row], '?keep=id&keep=code')).predictions, [{ id: 7, code: '007' }])
  t.match((await post([row], '?keep=scores')).error, /two columns called 'scores'/)
})

t.test('lists of classes become rows of 0 and 1 with the loss bce', async t => {
  const bce = { model: { loss: 'bce' } }
  const expected = ['1,0,1', '0,0,0', '0,1,0']
  const indices = write('jsonl', '{"x":1,"label":[2,0]}\n{"x":2,"label":[]}\n{"x":3,"label":[1]}\n')
  const names = write('csv', `x,label\n1,"['c', 'a']"\n2,[]\n3,"[""b""]"\n`)
  const strings = write('jsonl', '{"x":1,"label":["c","a"]}\n{"x":2,"label":[]}\n{"x":3,"label":["b"]}\n')
  for (const path of [indices, names, strings]) {
    const { labels, dataset, description } = await read(path, bce)
    t.same([labels.map(String), dataset.uri, dataset.targets], [expected, `${path}?task=multi-label`, true])
    t.same((await read(path, { describedBy: description })).labels, labels)
    t.match((await read(path)).notes, /pass --loss bce/)
  }
  const { description } = await read(names, bce)
  t.same(description.classNames, ['a', 'b', 'c'])
  t.same((await read(write('csv', 'x,label\n1,b|c\n'), { describedBy: description })).labels, [[0, 1, 1]])
  await t.rejects(read(write('csv', 'x,label\n1,b|z\n'), { describedBy: description }), /the label 'z' is not one of the 3 classes/)
  const multiHot = await read(write('jsonl', '{"x":1,"label":[1,0]}\n{"x":2,"label":[1,1]}\n'), bce)
  t.same(multiHot.labels.map(String), ['1,0', '1,1'], 'rows of 0 and 1 stay as they are')
})

t.test('the first message about whole prices gives flags that bring them near 1', async t => {
  const prices = (step: number) => Array.from({ length: 200 }, (_, i) => ({ area: i, label: 150_000 + 5000 * Math.floor(i / step) }))
  const flags = /add --loss mse --data-option target-scale=100000 if they are quantities/
  await t.rejects(read(write('csv', toCsv(prices(1)))), flags)
  t.match((await read(write('csv', toCsv(prices(10))))).notes, flags)
})

t.test('an array gets the type that a PyTorch module was trained on', async t => {
  const convert = (data: Float32Array<ArrayBuffer> | Int32Array<ArrayBuffer>, type: 'int32' | 'float32') => {
    const batch = { count: 1, ids: Uint32Array.of(0), inputs: { data: { data, shape: [1, 2] } }, labels: { data, shape: [1, 2] } }
    return withInputTypes(batch, [{ name: 'input0', type, shape: [2] }]).inputs['data'].data
  }
  t.strictSame(convert(Float32Array.of(5, 6), 'int32'), Int32Array.of(5, 6))
  t.strictSame(convert(Int32Array.of(5, 6), 'float32'), Float32Array.of(5, 6))
  t.throws(() => convert(Float32Array.of(5, 6.5), 'int32'), /trained on integers/)
})
