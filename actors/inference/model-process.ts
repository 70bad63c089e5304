/** The process of the model actor, which keeps a long batch or a crash in ONNX Runtime away from the node. It ends with its IPC channel. */
import { toWireError, type WireError } from '../../common/index.ts'
import { Predictor } from './predictor.ts'
import { openTrainedModel } from './trained-model.ts'
import type { InputTensor } from './types.ts'

/** The process first sends the model's signature, and then one reply for each batch. */
export type ModelReply = { value: unknown } | { error: WireError }

async function reply(work: () => Promise<unknown>): Promise<void> {
  const result: ModelReply = await work().then(
    value => ({ value }),
    error => ({ error: toWireError(error) })
  )
  process.send?.(result)
}

await reply(async () => {
  const { onnx, description } = await openTrainedModel(process.argv[2] as string)
  const predictor = await Predictor.load(onnx)
  process.on('message', (inputs: Record<string, InputTensor>) => reply(() => predictor.run(inputs)))
  return { inputs: onnx.inputs, outputs: onnx.outputs, classNames: description?.classNames }
})
