import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { layers } from '../../../models/description/index.ts'
import { exportModel, initialise, parameterLayout } from '../../../models/index.ts'

/** Writes `model.onnx` into a folder: a small, smooth network for the digits with two batch normalization layers. It returns the path. */
export async function writeNormalizedModel(folder: string): Promise<string> {
  const graph = layers('normalized', [1, 28, 28])
    .convolution('conv', { outputs: 3, kernel: 7, stride: 7, bias: false })
    .batchNorm('bn1', { activation: 'tanh' })
    .innerProduct('hidden', { outputs: 6, bias: false })
    .batchNorm('bn2', { activation: 'tanh' })
    .innerProduct('fc', { outputs: 10 })
    .build('scores')
  const layout = parameterLayout(graph)
  const values = new Float32Array(layout.total)
  initialise(layout, 1, values)
  const path = join(folder, 'model.onnx')
  await mkdir(folder, { recursive: true })
  await writeFile(path, exportModel(graph, layout, values))
  return path
}
