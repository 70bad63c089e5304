// starts processes

import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import * as fc from 'fast-check'
import t from 'tap'
import { describeDataset, type OpenOptions, openDataset } from '../../../../datasets/index.ts'
import { withPreprocessing } from '../../../../inference/export/with-preprocessing.ts'
import { Predictor } from '../../../../inference/predictor.ts'
import { floatsOf, interpret, predictionsOf } from '../../../../inference/scores.ts'
import { largestDifference, tableModels, toJsonLines } from '../../../datasets/tables/same-rows.ts'
import { testSeed } from '../../../seed.ts'
import { findPython, runPython } from '../../support/programs.ts'

const SEED = testSeed()
const ROWS = 300
const python = findPython('onnxruntime', 'pandas', 'pyarrow')

async function read(uri: string, options: OpenOptions = {}) {
  const dataset = await openDataset(uri, options)
  const { inputs, labels } = await dataset.train.load([...Array(dataset.train.count).keys()])
  await dataset.close()
  return { inputs, values: [...inputs['data'].data], labels: [...labels.data], description: describeDataset(dataset) }
}

t.test('tables from pandas mean the same as any others', { skip: python.skip, timeout: 300_000 }, async t => {
  t.comment(`seed ${SEED}`)
  const folder = t.testdir()
  const at = (name: string) => join(folder, name)
  const [{ bytes, description, rows }] = await tableModels(folder)
  const spelled = await fc.sample(rows, { seed: SEED, numRuns: ROWS })
  // A column of pandas has one type, so only the categories keep their spellings.
  const written = spelled.map(({ written, plain }) => ({ ...plain, region: written['region'], zip: written['zip']?.toString() ?? null }))
  const plain = spelled.map(row => row.plain)
  writeFileSync(at('model.onnx'), bytes)
  writeFileSync(at('exported.onnx'), withPreprocessing(bytes, description))
  writeFileSync(at('rows.json'), JSON.stringify(written))
  writeFileSync(at('plain.jsonl'), toJsonLines([...plain, { n: 1 }]))
  const results = JSON.parse(await runPython(python.path, new URL('./same-scores.py', import.meta.url), [folder]))

  const predictor = await Predictor.load(bytes)
  t.teardown(() => predictor.close())
  const [logits] = Object.values(await predictor.run((await read(at('plain.jsonl'), { describedBy: description })).inputs))
  const [, scores] = predictionsOf(logits, interpret(predictor.model, description))
  t.ok(largestDifference(results.client, [...(scores.values as Float32Array)]) < 1e-5, 'the Python client gives the same scores')
  t.ok(largestDifference(results.exported, [...floatsOf(logits)].slice(0, 2 * ROWS)) < 1e-4, 'the exported model gives the same scores')
  const kept = plain.map((row, i) => [`00${i}`, row['n']])
  t.strictSame(results.kept, kept, 'kept columns keep their values and types')

  const columnsOf = async (options?: OpenOptions) =>
    (await read(at('pandas.parquet'), options)).description.preprocessing.inputs[0].settings
  const columns = [
    { name: 'floor', kind: 'category', categories: [1, 20] },
    { name: 'zip', kind: 'category', categories: ['01', '02'] }
  ]
  t.strictSame(await columnsOf(), { columns }, 'the index is left out, and categorical and string columns are categories')
  const released = { columns: [{ kind: 'number' }, { name: 'zip' }, { name: 'customer' }] }
  t.match(await columnsOf({ isStoredUri: true }), released, 'a run of release 0.2.0 keeps its columns')

  const tags = await read(`${at('tags.parquet')}?label=tags&skip-bad`, { model: { loss: 'bce' } })
  t.same([tags.description.classNames, tags.labels.join('')], [['a', 'b, c', 'c'], '101000010'], 'lists of strings are classes')

  const named = await read(`${at('named.parquet')}?input=colour&label=labels&task=multi-label`)
  writeFileSync(at('names.csv'), 'colour,labels\nred,red\n2,blue\n')
  for (const name of ['renamed.parquet', 'names.csv']) {
    const { values, labels } = await read(at(name), { describedBy: named.description })
    t.same([values.join(''), labels.join('')], ['100001', '100001'], `the classes in ${name} are matched by name`)
  }
})
