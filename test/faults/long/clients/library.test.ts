// starts processes
import { existsSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import sharp from 'sharp'
import t from 'tap'
import { embed, features, layers, predict, serveModel, test, train } from '../../../../index.ts'
import { jobSpec } from '../../../../library/job-spec.ts'

const folder = t.testdir()
process.env.XDG_STATE_HOME = folder
const node = await embed({ trainers: 1, device: 'cpu' })
t.teardown(() => node.close())

// A point belongs to class 1 if its first coordinate is the larger one.
const x = Float32Array.from({ length: 400 }, (_, i) => Math.sin(i * i))
const y = Int32Array.from({ length: 200 }, (_, i) => Number(x[2 * i]! > x[2 * i + 1]!))
const model = layers('net', [2]).innerProduct('hidden', { outputs: 4 }).innerProduct('logits', { outputs: 2 })

async function post(server: { url: string; name: string; token: string }, route: string, type: string, body: string | Buffer) {
  const headers = { authorization: `Bearer ${server.token}`, 'content-type': type }
  const response = await fetch(`${server.url}/v2/models/${server.name}/${route}`, { method: 'POST', headers, body })
  return { status: response.status, ...((await response.json()) as any) }
}

t.test('a model trains on typed arrays, and predicts, tests and extracts features in memory', async t => {
  const types = new Set<string>()
  const run = await train({ model, data: { x, y }, lr: 0.1, trainers: 1, out: join(folder, 'arrays'), onProgress: e => types.add(e.type) })
  t.ok(types.has('metrics'))
  t.equal(run.model, join(folder, 'arrays', 'model.onnx'))
  const { spec } = JSON.parse(readFileSync(join(run.out, 'config.json'), 'utf8'))
  t.same(spec, jobSpec({ model: spec.model, data: spec.data, lr: 0.1, trainers: 1 }, folder), 'the defaults are those of the command')
  t.notOk(existsSync(spec.data), 'the copy of the arrays is deleted')

  const predicted = await predict(run, { node, data: { x: [1, -1, -1, 1] } })
  t.match(predicted, { id: [0, 1], prediction: [1, 0], scores: [{ length: 2 }, { length: 2 }] })
  const report = await test(run, { node, data: { x, y } })
  t.ok(report.accuracy! > 0.9, `the accuracy is ${report.accuracy}`)
  const extracted = await features(run.out, { node, data: { x, y }, layers: ['hidden'] })
  t.same(extracted.label, [...y])
  t.same([extracted.layers.hidden.length, extracted.layers.hidden[0]!.length], [200, 4])
  await t.rejects(predict(run, { node, data: { x: [1, 2, 3] } }), { exitCode: 2, message: /3 values.* shape \[2\]/ })
})

t.test('invalid options are refused, and leave no run folder', async t => {
  const out = join(folder, 'refused')
  const refuses = (options: object, message: RegExp) => t.rejects(train({ node, model, out, ...options }), { exitCode: 2, message })
  await refuses({ data: { x, y }, learningRate: 1 }, /no option 'learningRate'/)
  await refuses({ data: { x, y: y.subarray(1) } }, /200 samples, but data.y has 199/)
  await refuses({ data: { x: [[1, 2]], y: [0] } }, /data.x must be a typed array/)
  await refuses({ data: { x: { data: x, shape: [3, 2] }, y } }, /400 values, which does not fit the shape \[3, 2\]/)
  await refuses({ data: { x, y }, epochs: -1 }, /epochs/)
  t.notOk(existsSync(out))
})

t.test('an aborted run keeps a checkpoint, from which it resumes', async t => {
  const out = join(folder, 'aborted')
  const controller = new AbortController()
  const onProgress = ({ type }: { type: string }) => type === 'metrics' && controller.abort()
  const options = { node, data: { x, y } }
  await t.rejects(train({ ...options, model, out, epochs: 100_000, signal: controller.signal, onProgress }), { name: 'AbortedError' })
  const step = Number(readdirSync(join(out, 'checkpoints')).sort().at(-1))
  t.match(await train({ ...options, resume: out, steps: step + 5 }), { step: step + 5, out })
})

t.test('served table rows get the same preprocessing and class names as predict', async t => {
  const rows = Array.from(y, (label, i) => ({ a: 1000 + 50 * x[2 * i]!, colour: ['red', 'blue'][i % 2], label: ['no', 'yes'][label] }))
  const data = join(folder, 'table.csv')
  writeFileSync(data, `a,colour,label\n${rows.map(row => Object.values(row).join()).join('\n')}\n`)
  const run = await train({ node, model: 'mlp?hidden=4', data, testFraction: 0, epochs: 1, out: join(folder, 'table') })
  const expected = await predict(run, { node })
  const server = await serveModel(node, run.out, { port: 0 })
  try {
    const body = JSON.stringify({ rows: rows.slice(0, 3).map(({ a, colour }) => ({ colour, a })) })
    const json = await post(server, 'predict', 'application/json', body)
    const csv = await post(server, 'predict', 'text/csv', readFileSync(data))
    t.equal(csv.predictions.length, 200)
    for (const { predictions } of [json, csv]) {
      t.equal(predictions[2].prediction, expected.prediction[2])
      t.ok(Math.abs(predictions[2].scores[0] - expected.scores[2]![0]!) < 1e-5)
    }
    t.match(await post(server, 'predict', 'application/json', '{"rows":[{"b":1}]}'), { status: 400, error: /column/ })
    const unknown = await post(server, 'predict', 'application/json', '{"rows":[{"a":1,"colour":"Red"}]}')
    t.match(unknown, { status: 200, warnings: [/'colour' has a category that the model does not know/] })
    t.notOk(json.warnings)
    const misspelled = '{"rows":[{"a":1,"colour":"red"},{"A":1,"colour":"red"}]}'
    t.match(await post(server, 'predict', 'application/json', misspelled), { status: 400, error: /row 2 has no "a"/ })
    await t.rejects(serveModel(node, run.out, { port: 0 }), /'table' is already being served/)
  } finally {
    await server.stop()
  }
  t.match(await node.job(server.job), { kind: 'serving', state: 'stopped' })
})

t.test('a served image gets the same scores as predict', async t => {
  const run = await train({ node, model: 'mlp?hidden=4', data: 'digits?train=64&test=8', epochs: 1, out: join(folder, 'digits') })
  const file = join(folder, 'image.png')
  const pixels = Uint8Array.from({ length: 40 * 40 * 3 }, (_, i) => (i * 7) % 256)
  await sharp(pixels, { raw: { width: 40, height: 40, channels: 3 } }).toFile(file)
  const expected = await predict(run, { node, data: file })
  const server = await serveModel(node, run.job, { port: 0 })
  try {
    const { predictions } = await post(server, 'predict', 'image/png', readFileSync(file))
    t.same(predictions, [{ prediction: expected.prediction[0], scores: [...expected.scores[0]!] }])
    t.match(await post(server, 'predict', 'image/png', 'not an image'), { status: 400, error: /: upload\.png: it cannot be decoded/ })
  } finally {
    await server.stop()
  }
})
