import { onnxEngine } from '../../../training/engines/onnx.ts'
import type { ModelContext } from '../../../training/model/index.ts'
import { inputsOf } from '../../../training/model/inputs.ts'

/** Opens a model with the ONNX engine, as the submitting node does. */
export async function openEngine({ spec, data }: ModelContext, folder: string) {
  const job = { ...spec, seed: 1, optimizer: { name: 'sgd' as const } }
  const described = { ...data, inputs: inputsOf(data), labels: { name: 'labels', type: 'int32' as const, shape: [] } }
  return await onnxEngine.open({ spec: job, data: described, folder, mode: 'check', provider: 'cpu', threads: 1 })
}
