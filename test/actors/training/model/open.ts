import { onnxEngine } from '../../../../actors/training/engines/onnx.ts'
import type { ModelContext } from '../../../../actors/training/model/index.ts'

/** Opens a model with the ONNX engine, as the submitting node does. */
export async function openEngine({ spec, data }: ModelContext, folder: string) {
  const job = { ...spec, seed: 1, optimizer: { name: 'sgd' as const } }
  return await onnxEngine.open({ spec: job, data, folder, mode: 'check', provider: 'cpu', threads: 1 })
}
