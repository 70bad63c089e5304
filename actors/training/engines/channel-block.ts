import { blockProbe } from '../../../models/index.ts'
import * as ort from '../onnx-runtime.ts'

/**
 * Channels a block of the layout that onnxruntime convolves in on this machine, for a training graph that runs here; 1 where it has none. ONNX
 * Runtime is asked: it is what chooses by the vector units that it finds.
 */
export async function channelBlockSize(provider: string): Promise<number> {
  if (provider !== 'cpu') return 1
  try {
    const session = await ort.InferenceSession.create(blockProbe(), { executionProviders: [provider], logSeverityLevel: 4 })
    const { output } = await session.run({ input: new ort.Tensor('float32', new Float32Array(4), [1, 4, 1, 1]) })
    await session.release()
    const channels = output!.dims[1]!
    return channels > 4 ? channels : 1
  } catch {
    // Builds of onnxruntime for machines without the layout do not know it.
    return 1
  }
}
