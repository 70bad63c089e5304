import { readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import t from 'tap'
import { reportLines } from '../../cli/terminal/test-report.ts'
import { openDataset } from '../../datasets/index.ts'
import { checkNotInput, feedsOf, OnnxModel, openTrainedModel, Predictor, writeOutput } from '../../inference/index.ts'
import { decodeFrames, encodeFrame } from '../../inference/job/frames.ts'
import { measure, TestTally } from '../../inference/metrics.ts'
import type { ResultBatch } from '../../inference/types.ts'
import { PartClaims, partName } from '../../jobs/coordinator/parts.ts'
import { buildModel, exportModel, parameterLayout } from '../../models/index.ts'

function mlp(shape: number[]): OnnxModel {
  const graph = buildModel('mlp', { shape, classes: 10 })
  const layout = parameterLayout(graph)
  return new OnnxModel(exportModel(graph, layout, new Float32Array(layout.total)), 'mlp.onnx')
}

const batch: ResultBatch = {
  count: 3,
  columns: [
    { name: 'id', type: 'string', values: ['=1+1', '-2', ' @a;"b"'] },
    { name: 'scores', type: 'float', width: 2, values: Float32Array.of(0.1, -1, 2, 3, 4, 5) }
  ]
}

t.test('a part is handed out again if its worker or its only holder is lost', async t => {
  const claims = new PartClaims(2)
  const claim = (trainer: string, taken: number[], live: string, held: number[], busy = false) =>
    claims.claim({ trainer, taken, busy }, new Set(live), new Set(held.map(partName)))
  t.equal(claim('a', [], 'ab', []).part, 0)
  t.equal(claim('a', [], 'ab', []).part, 0, 'a reply that was lost is repeated')
  t.equal(claim('b', [], 'ab', []).part, 1)
  t.same(claim('b', [1], 'ab', [1]), { done: 1, complete: false }, "a live worker's part is not taken from it")
  t.equal(claim('a', [0], 'ab', [0, 1], true).complete, false, 'the job waits for the last copy')
  t.equal(claim('b', [1], 'b', [1]).part, 0)
  t.equal(claim('b', [1, 0], 'b', [0, 1]).complete, true)
})

t.test('frames are decoded from chunks of any size', async t => {
  const bytes = Buffer.concat([...encodeFrame(batch), ...encodeFrame(batch)])
  const decode = (content: Buffer, size: number) => {
    const chunks = Array.from({ length: Math.ceil(content.length / size) }, (_, i) => content.subarray(i * size, (i + 1) * size))
    return Readable.from(decodeFrames(Readable.from(chunks))).toArray()
  }
  for (const size of [1, 7, 1000]) t.strictSame(await decode(bytes, size), [batch, batch])
  await t.rejects(decode(bytes.subarray(0, -1), 7), /truncated/)
})

t.test('text in CSV is never a formula, and a failure keeps the earlier file', async t => {
  const out = join(t.testdir(), 'out.csv')
  await writeOutput(out, Readable.from([batch]))
  const expected = `id,scores\n'=1+1,"[0.1,-1]"\n-2,"[2,3]"\n"' @a;""b""","[4,5]"\n`
  t.equal(readFileSync(out, 'utf8'), expected)
  async function* failing() {
    yield batch
    throw new Error('the job failed')
  }
  await t.rejects(writeOutput(out, failing()), /the job failed/)
  await t.rejects(writeOutput(join(out, 'below.csv'), failing()), { exitCode: 2, message: /cannot write .*ENOTDIR/ })
  await t.rejects(writeOutput(`${out}.xlsx`, failing()), { exitCode: 2, message: /\.parquet, \.csv/ })
  t.throws(() => checkNotInput(out, `csv:${out}?label=y`), /is the data itself/)
  t.same([readdirSync(t.testdirName), readFileSync(out, 'utf8')], [['out.csv'], expected])
})

t.test('a predictor returns layers, and names what does not fit', async t => {
  const model = mlp([4])
  const predictor = await Predictor.load(model, { layers: ['ip3', 'relu1'] })
  t.teardown(() => predictor.close())
  t.match(await predictor.run({ data: { data: [1, 2, 3, 4], shape: [1, 4] } }), { ip3: { shape: [1, 10] }, relu1: { type: 'float32' } })
  await t.rejects(predictor.run({ data: { data: [1], shape: [1, 1] } }), {
    exitCode: 2,
    message: /takes the shape \[-1, 4\], not \[1, 1\]/
  })
  await t.rejects(Predictor.load(model, { layers: ['fc'] }), { exitCode: 2, message: /its layers are ip1, relu1, ip2, relu2, ip3$/ })
  const digits = await openDataset('digits?train=2&test=2')
  const samples = await digits.test.load([0, 1])
  t.same(feedsOf(mlp([784]), digits, samples)['data'].shape, [2, 784])
  t.throws(() => feedsOf(model, digits, samples), { exitCode: 2, message: /takes samples of \[4\], but the data has \[1, 28, 28\]/ })
})

t.test('a Caffe net computes with its weights and its own scaling', async t => {
  const net = `layer { name: "in" type: "Data" top: "data" top: "label" transform_param { scale: 0.5 } data_param { batch_size: 1 } }
    layer { name: "ip" type: "InnerProduct" bottom: "data" top: "ip" inner_product_param { num_output: 1 bias_term: false } }`
  const folder = t.testdir({ 'net.prototxt': net })
  const [path, weights] = [join(folder, 'net.prototxt'), join(folder, 'net.caffemodel')]
  // A NetParameter with the layer "ip", whose only blob has the shape [1, 2] and the values 3 and 5.
  const blob = [0x3a, 4, 0x0a, 2, 1, 2, 0x2a, 8, ...new Uint8Array(Float32Array.of(3, 5).buffer)]
  const layer = [0x0a, 2, ...Buffer.from('ip'), 0x3a, blob.length, ...blob]
  writeFileSync(weights, Uint8Array.of(0xa2, 0x06, layer.length, ...layer))
  const { onnx } = await openTrainedModel(path, { weights, input: { shape: [1, 1, 2], scaling: { mean: [0], scale: 1 / 256 } } })
  const predictor = await Predictor.load(onnx, { layers: ['ip'] })
  t.teardown(() => predictor.close())
  const { ip } = await predictor.run({ data: { data: [10 / 256, 100 / 256], shape: [1, 1, 1, 2] } })
  t.equal(ip.data[0], 0.5 * (10 * 3 + 100 * 5))
  await t.rejects(openTrainedModel(path), /pass --weights/)
})

t.test('a report has the ROC curve, and the mistakes with the highest loss', async t => {
  const interpretation = { kind: 'binary', loss: 'bce', activated: false } as const
  const reportOf = (scores: number[], labels: number[]) => {
    const shape = [scores.length, 1]
    const columns = measure(
      { type: 'float32', data: Float32Array.from(scores), shape },
      { data: Int32Array.from(labels), shape },
      interpretation
    )
    const tally = new TestTally(interpretation)
    tally.add({ count: scores.length, columns: [...columns, { name: 'id', type: 'string', values: scores.map((_, i) => `s${i}`) }] })
    return tally.report()
  }
  const { auc, roc, mistakes } = reportOf([3, 1, 1, -2], [1, 0, 1, 1])
  t.equal(auc, 0.5)
  t.same(roc!.flat(), [0, 0, 0, 1 / 3, 1, 2 / 3, 1, 1], 'a tie is one diagonal segment')
  t.match(mistakes, [
    { id: 's3', label: 1, prediction: 0 },
    { id: 's1', label: 0, prediction: 1 }
  ])
  const scores = Array.from({ length: 5000 }, (_, i) => i + 1)
  const many = reportOf(
    scores,
    scores.map(score => score % 2)
  )
  t.ok(many.roc!.length <= 201)
  t.same([many.roc!.at(-1), many.mistakes!.length, many.mistakes![0].id, many.mistakes![99].id], [[1, 1], 100, 's4999', 's4801'])
})

t.test('a report covers each pixel of a segmentation, and refuses a class that the model lacks', async t => {
  const interpretation = { kind: 'classes', loss: 'softmax-ce', activated: false, classNames: ['sky', 'sea'] } as const as never
  const scores = { type: 'float32', data: Float32Array.of(1, 0, 1, 0, 0, 1, 0, 1), shape: [1, 2, 2, 2] }
  const measured = (...labels: number[]) => measure(scores, { data: Int32Array.from(labels), shape: [1, 2, 2] }, interpretation)
  const tally = new TestTally(interpretation)
  tally.add({ count: 1, columns: measured(0, 1, 1, -1) })
  t.match(tally.report(), { samples: 1, accuracy: 2 / 3, auc: 0.75 })
  t.same(reportLines(tally.report(), 80).slice(-2), [' 0 sky  1 0', ' 1 sea  1 1'])
  t.throws(() => measured(0, 1, 2, 0), { exitCode: 2, message: /the class 2, but the model predicts only 2/ })
})

t.test('a token id beyond the table is refused before the batch reaches a device', async t => {
  const data = await openDataset('fables?train=4&test=1')
  const graph = buildModel('gpt-nano', data)
  const layout = parameterLayout(graph)
  const predictor = await Predictor.load(exportModel(graph, layout, new Float32Array(layout.total)))
  t.teardown(() => predictor.close())
  const run = (id: number) => {
    const tokens = { data: new Float32Array(data.shape[0]).fill(id, 3, 4), shape: [1, data.shape[0]] }
    return predictor.run({ [predictor.model.inputs[0].name]: tokens })
  }
  const entries = data.classes
  for (const id of [entries - 1, -entries]) await t.resolves(run(id))
  for (const id of [entries, -entries - 1]) {
    const message = new RegExp(`has the id ${id}, which is out of range for the ${entries} entries`)
    await t.rejects(run(id), { name: 'InvalidParametersError', message })
  }
})
