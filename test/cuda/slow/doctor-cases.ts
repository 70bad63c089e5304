import { checkGpusTogether, type Finding } from '../../../cli/doctor/index.ts'
import { startEmbedded } from '../../../node/index.ts'

/** Checks this process's GPUs together, and times models that are small enough for a test. */
export async function together(python: string): Promise<Finding[]> {
  // The process has been given one device, but this check is about all.
  delete process.env['CUDA_VISIBLE_DEVICES']
  process.env['GRADMESH_TORCH_DEVICE'] = 'cpu'
  const node = await startEmbedded({ trainers: 'all', python })
  const timed = { onnx: { model: 'mlp?hidden=16', batch: 2 }, pytorch: { builder: 'small', batch: 2 }, stepsPerReport: 2 }
  try {
    return await Array.fromAsync(checkGpusTogether(node, { hasPython: true, signal: new AbortController().signal }, timed))
  } finally {
    await node.close()
  }
}
