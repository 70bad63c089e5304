import { join } from 'node:path'
import t from 'tap'
import { buildNamedModel, initialise, parameterLayout } from '../../../models/index.ts'
import { writeModel } from '../../../training/checkpoint/write-model.ts'
import { sharedFloats } from '../../../training/engines/arenas.ts'
import { InferenceSession, Tensor } from '../../../training/platform/onnx-runtime.ts'

t.test('a model that is too large for one file is saved with external data that any runtime can open', async t => {
  const graph = buildNamedModel('mlp?hidden=16', { shape: [4], classes: 3 } as Parameters<typeof buildNamedModel>[1])
  const layout = parameterLayout(graph)
  const parameters = sharedFloats(layout.total)
  initialise(layout, 1, parameters)
  const answers: unknown[] = []
  const folder = t.testdir({ whole: {}, parted: {} })
  for (const [name, most, files] of [
    ['whole', undefined, ['model.onnx']],
    ['parted', 0, ['model.onnx.data', 'model.onnx']]
  ] as const) {
    t.same(await writeModel(join(folder, name), [graph, layout, parameters], most), files)
    const session = await InferenceSession.create(join(folder, name, 'model.onnx'))
    const input = new Tensor('float32', Float32Array.of(1, 2, 3, 4), [1, 4])
    const output = await session.run({ [session.inputNames[0]!]: input })
    answers.push([...(output[session.outputNames[0]!]!.data as Float32Array)])
  }
  t.same(answers[1], answers[0])
})
