import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { DATA_FILE, OnnxModel } from '../../inference/onnx-model.ts'
import { Predictor } from '../../inference/predictor.ts'
import { buildModel, bundleOnnx, encodeGraph } from '../../models/index.ts'

t.test('a model that is too large for one file computes with its data file, and is stored with it', async t => {
  const folder = t.testdir()
  const graph = buildModel('mlp', { shape: [4], classes: 3 }, {})
  const ramp = (shape: readonly number[]) => Float32Array.from({ length: shape.reduce((a, b) => a * b, 1) }, (_, i) => Math.sin(i) / 4)
  const values = new Map(
    Array.from(graph.parameters, ([name, { shape }]) => [name, { type: 'float32', shape, data: ramp(shape) } as const])
  )
  const aside = { location: 'weights.bin', above: 0, parts: [] as Uint8Array[] }
  await writeFile(join(folder, 'net.onnx'), encodeGraph(graph, { values, aside }))
  await writeFile(join(folder, aside.location), aside.parts)
  const scoresOf = async (model: OnnxModel) => {
    const predictor = await Predictor.load(model, { outputs: [model.scores.name] })
    return await predictor.run({ [model.inputs[0]!.name]: { data: ramp([2, 4]), shape: [2, 4] } }).finally(() => predictor.close())
  }
  const expected = await scoresOf(await OnnxModel.read(join(folder, 'net.onnx')))

  const { model, data } = await bundleOnnx(join(folder, 'net.onnx'), { location: DATA_FILE, above: 0 })
  const large = new OnnxModel(model, 'large', data)
  t.same(await scoresOf(large), expected)
  await mkdir(join(folder, 'model'))
  t.same(await large.write(folder, 'model/model.onnx'), ['model/model.onnx', 'model/model.onnx.data'])
  t.same(await scoresOf(await OnnxModel.read(join(folder, 'model/model.onnx'))), expected)
})
