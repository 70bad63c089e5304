// runs long
// starts threads
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { create, toBinary } from '@bufbuild/protobuf'
import t from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import type { OnnxModel } from '../../../inference/onnx-model.ts'
import { openUndescribed } from '../../../inference/trained-model.ts'
import type { Submission } from '../../../jobs/index.ts'
import { openDescription } from '../../../models/index.ts'
import { ModelProtoSchema } from '../../../models/onnx/pb/onnx_pb.ts'
import { inspectData } from '../../../training/job/data.ts'
import type { ModelInput } from '../../../training/job/integer-inputs.ts'
import { trainable } from '../../../training/model/trainable.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { traitsOf } from '../../../training/strategies/index.ts'
import { drawImage } from '../../datasets/image-fixtures.ts'
import { defaults } from '../../processes/defaults.ts'

const [FLOAT, INT64] = [1, 7]
const ROWS = ['price,item,label', '1.5,0,0', '2.5,7,1', '1.5,21,0', '2.5,7,1']
const folder = t.testdir({ 'a.csv': ROWS.join('\n') })

/** Writes an ONNX file that has only inputs, each of one number. */
function onnxWith(types: Record<string, number>): string {
  const shape = { dim: [{ value: { case: 'dimParam' as const, value: 'N' } }, { value: { case: 'dimValue' as const, value: 1n } }] }
  const input = Object.entries(types).map(([name, elemType]) => ({
    name,
    type: { value: { case: 'tensorType' as const, value: { elemType, shape } } }
  }))
  const path = join(folder, 'model.onnx')
  writeFileSync(path, toBinary(ModelProtoSchema, create(ModelProtoSchema, { graph: { input } })))
  return path
}

async function inspect(model: string, data: string, more: { resumed?: { dataUri: string }; keras?: ModelInput[] } = {}) {
  const given = resolveSpec({ ...defaults, model, batch: 4, data: data.startsWith('digits') ? data : join(folder, data) })
  const submission: Submission = { folder, workers: 1, warnings: [], requires: [], details: {}, addInputs: async () => [] }
  const found = await inspectData(given, traitsOf(given), submission, {}, more.resumed, more.keras)
  // A trainer knows only the specification.
  const dataset = await openDataset(found.spec.data, { isStoredUri: true })
  const { inputs } = await dataset.train.load([0, 1])
  await dataset.close()
  return { ...found, ...submission, values: Object.values(inputs).map(({ data }) => [...data]) }
}

t.test('an integer input gets its columns as they are, and the other inputs get standardized ones', async t => {
  const model = onnxWith({ price: FLOAT, item: INT64 })
  const joined = await inspect(model, 'a.csv')
  t.same(joined.values, [[-1, 0, 1, 7]])
  t.match(joined.warnings, [/takes integers.*--data-option unscaled=item/])
  t.same((await inspect(model, 'a.csv?input=item=item&input=price=price')).values, [
    [0, 7],
    [-1, 1]
  ])
  const resumed = await inspect(model, 'a.csv', { resumed: { dataUri: join(folder, 'a.csv') } })
  t.ok(resumed.values[0][1] < 0, 'a run of release 0.3.0 keeps its scaling')
  t.same((await inspect(model, 'a.csv', { resumed: { dataUri: joined.spec.data } })).values, joined.values)
  await t.rejects(inspect(onnxWith({ price: INT64, item: INT64 }), 'a.csv'), { exitCode: 2, message: /fractions in column 'price'/ })
  await t.rejects(inspect('mlp', 'a.csv?unscaled=iten'), { exitCode: 2, message: /'unscaled' names 'iten'.*item/ })
})

t.test('so does that of a model that is applied without a description', async t => {
  const onnx = { inputs: [{ name: 'item', type: 'int64', shape: [-1, 1] }] } as unknown as OnnxModel
  const { dataset, uri } = await openUndescribed(onnx, join(folder, 'a.csv?input=item'), uri => openDataset(uri))
  t.teardown(() => dataset.close())
  t.same([[...(await dataset.train.load([1, 2])).inputs.data.data], uri.endsWith('unscaled=item')], [[7, 21], true])
})

t.test('an integer input of a Keras model gets the bytes of images', async t => {
  const keras = [{ name: 'pixels', isInteger: true, shape: [16, 16, 1] }]
  const png = await drawImage(16, 16, 1, i => i)
    .png()
    .toBuffer()
  for (const name of ['a', 'b']) writeFileSync(join(folder, `${name}.png`), png)
  writeFileSync(join(folder, 'list.txt'), 'a.png 0\nb.png 1\n')
  t.same((await inspect('mlp', 'list.txt', { keras })).values[0].slice(0, 256), [...new Array(256).keys()])
  t.ok((await inspect('mlp', 'digits?train=4&test=1', { keras })).values[0].every(Number.isInteger))
  await t.rejects(inspect('mlp', 'list.txt?mean=0.5', { keras }), { exitCode: 2, message: /takes integers.*remove the option 'mean'/ })
})

t.test('a graph that converts standardized floats to integers is refused', async t => {
  const path = join(folder, 'model.yaml')
  writeFileSync(path, 'layers:\n- {type: embedding, vocabulary: 30, size: 2}\n- {type: innerProduct, outputs: 2}\n')
  const open = async (data: string) => {
    const { spec, described } = await inspect(path, data)
    return trainable((await openDescription(path)).build(described), { spec, data: described }, 'model.yaml')
  }
  await t.rejects(open('a.csv?input=item'), { exitCode: 2, message: /converts its input to integers.*unscaled=COLUMN/ })
  await t.resolves(open('a.csv?input=item&unscaled=item'))
})
