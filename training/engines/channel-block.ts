import { blockProbe } from '../../models/index.ts'
import * as ort from '../platform/onnx-runtime.ts'

/**
 * Returns the number of channels per block in the layout that ONNX Runtime uses for convolutions on this machine, or 1 if it has no
 * blocked layout. ONNX Runtime chooses the size from the CPU's vector extensions, so the size is read from the output of a probe graph.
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
    // Builds of ONNX Runtime for machines without the blocked layout reject the probe's operator.
    return 1
  }
}
