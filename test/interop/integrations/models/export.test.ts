// starts processes
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { describeDataset, openDataset } from '../../../../datasets/index.ts'
import { stateDict } from '../../../../inference/export/state-dict.ts'
import { withPreprocessing } from '../../../../inference/export/with-preprocessing.ts'
import { openTrainedModel } from '../../../../inference/index.ts'
import { exportRun } from '../../../../library/export.ts'
import { train } from '../../../../library/train.ts'
import { buildNamedModel, exportModel, initialise, parameterLayout } from '../../../../models/index.ts'
import { startEmbedded } from '../../../../node/index.ts'
import * as ort from '../../../../training/platform/onnx-runtime.ts'
import { drawImage } from '../../../datasets/image-fixtures.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('torch', 'onnx', 'onnxscript', 'onnxruntime', 'pandas', 'pyarrow', 'PIL')
const script = new URL('./export.py', import.meta.url)

/** Writes an untrained model with the description of some data. Preprocessing does not depend on the weights. */
async function writeDescribed(path: string, uri: string): Promise<void> {
  const dataset = await openDataset(uri)
  await dataset.close()
  const graph = buildNamedModel('mlp?hidden=8', dataset)
  const layout = parameterLayout(graph)
  const parameters = new Float32Array(layout.total)
  initialise(layout, 1, parameters)
  writeFileSync(path, exportModel(graph, layout, parameters, { 'gradmesh.description': JSON.stringify(describeDataset(dataset)) }))
}

/** Returns the scores that a model gives with gradmesh's own preprocessing. */
async function scoresOf(path: string, uri: string): Promise<number[]> {
  const dataset = await openDataset(uri, { describedBy: (await openTrainedModel(path)).description })
  const { data, shape } = (await dataset.train.load([...Array(dataset.train.count).keys()])).inputs['data']!
  await dataset.close()
  const session = await ort.InferenceSession.create(path)
  const outputs = await session.run({ data: new ort.Tensor('float32', data, shape) })
  await session.release()
  return [...(outputs[session.outputNames[0]!]!.data as Float32Array)]
}

async function scoresOfRow(model: Uint8Array): Promise<number[]> {
  const session = await ort.InferenceSession.create(model)
  const [data, floor] = [1e6, 2].map(value => new ort.Tensor('float64', [value], [1])) as [ort.Tensor, ort.Tensor]
  const outputs = await session.run({
    data,
    floor,
    ward: new ort.Tensor('string', ['a'], [1]),
    pair: new ort.Tensor('float64', [1, 0], [1, 2])
  })
  await session.release()
  return [...(outputs[session.outputNames[0]!]!.data as Float32Array)]
}

t.test('exported models work in ONNX Runtime and PyTorch', { skip: python.skip, timeout: 300_000 }, async t => {
  const folder = t.testdir({ pets: { cat: {}, dog: {} }, photos: {} })
  const at = (...names: string[]) => join(folder, ...names)
  await runPython(python.path, script, [folder])
  const draw = (path: string, height: number, width: number, seed: number) =>
    drawImage(height, width, 3, i => Math.round(128 + 100 * Math.sin(seed + (i % 3) + i / 300)))
      .png()
      .toFile(path)
  for (let i = 0; i < 24; i++) await draw(at('pets', i % 2 ? 'cat' : 'dog', `${i}.png`), 10, 12, i)
  const sizes = [10, 12, 31, 50, 40, 21, 5, 9, 13, 19]
  const photos = [0, 1, 2, 3, 4].map(i => at('photos', `${i}.png`))
  for (const [i, path] of photos.entries()) await draw(path, sizes[2 * i]!, sizes[2 * i + 1]!, i)

  const pets = at('pets')
  const sources = {
    cover: `images:${pets}?bgr=1`,
    shorter: `${pets}?resize=9&crop=6&normalize=imagenet`,
    stretch: `${pets}?resize=7x5`,
    crop: `${pets}?crop=8`,
    table: `${at('table.parquet')}?input=data,ward,floor,pair&categorical=floor`
  }
  for (const [name, uri] of Object.entries(sources)) {
    await writeDescribed(at(`${name}-plain.onnx`), uri)
    await exportRun(at(`${name}-plain.onnx`), { out: at(`${name}.onnx`), withPreprocessing: true })
  }

  const node = await startEmbedded({ trainers: 1 })
  t.teardown(() => node.close())
  for (const name of ['older', 'newer']) {
    await train({ node, model: at(`${name}.onnx`), data: 'digits?train=64&test=16', epochs: 1, batch: 16, out: at(name) })
    await exportRun(at(name), { out: at(`${name}.safetensors`) })
  }

  const images = Object.fromEntries(['cover', 'shorter', 'stretch', 'crop'].map(name => [name, photos]))
  const results = JSON.parse(await runPython(python.path, script, [folder, JSON.stringify(images)]))
  for (const name of Object.keys(sources)) {
    const expected = await scoresOf(at(`${name}-plain.onnx`), name === 'table' ? at('table.parquet') : at('photos'))
    const error = Math.max(...expected.map((value, i) => Math.abs(value - results[name][i])))
    // Resizing may round a byte differently.
    t.ok(error < (name === 'table' || name === 'crop' ? 1e-5 : 0.02), `${name}: the scores differ by ${error}`)
  }
  t.same(results.classNames, ['ill', 'well'])
  for (const name of ['older', 'newer']) {
    t.match(results[name], { sameKeys: true, batches: 4, meanMoved: true }, `the ${name} exporter`)
    t.ok(results[name].error < 1e-4, `PyTorch's scores differ by ${results[name].error}`)
  }

  const plain = await openTrainedModel(at('table-plain.onnx'))
  Object.assign(plain.description!.preprocessing.label.settings as object, { scale: 4 })
  const [unscaled, scaled] = [readFileSync(at('table.onnx')), withPreprocessing(plain.onnx.bytes, plain.description!)]
  t.same(
    await scoresOfRow(scaled),
    (await scoresOfRow(unscaled)).map(score => 4 * score),
    'scaled targets are multiplied back'
  )

  t.throws(() => stateDict(readFileSync(at('folded.onnx'))), /PyTorch merged or renamed weights/)
  mkdirSync(at('out'))
  await writeDescribed(at('text.onnx'), 'fables?train=2&test=2&length=4')
  await t.rejects(exportRun(at('text.onnx'), { out: at('out', 'a.onnx'), withPreprocessing: true }), /turns text into tokens/)
  await t.rejects(exportRun(at('older'), { out: at('older', 'model.onnx') }), /is the trained model itself/)
  await t.rejects(exportRun(at('older'), { out: at('out') }), /is not a regular file/)
  t.same(readdirSync(at('out')), [])
})
