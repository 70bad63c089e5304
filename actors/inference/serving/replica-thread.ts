/** The compute thread of a replica. A batch blocks its thread, which would otherwise delay the replica's heartbeats. */
import { join } from 'node:path'
import { parentPort, workerData } from 'node:worker_threads'
import { InvalidParametersError } from '../../../common/index.ts'
import { OnnxModel } from '../onnx-model.ts'
import { Predictor } from '../predictor.ts'
import { decodeTensors, type ElementType, type EncodedTensors, encodeTensors, fromRaw, isElementType, mapValues, toRaw } from './tensors.ts'
import { MODEL_FILE } from './types.ts'

/** The thread first replies to request 0, without being asked, to say whether it has loaded the model. */
export interface ThreadReply {
  id: number
  outputs?: EncodedTensors
  error?: { message: string; isInvalid: boolean }
}

async function reply(id: number, work: () => Promise<EncodedTensors>): Promise<void> {
  const result = await work().then(
    outputs => ({ outputs }),
    error => ({ error: { message: error.message, isInvalid: error instanceof InvalidParametersError } })
  )
  parentPort!.postMessage({ id, ...result } satisfies ThreadReply)
}

async function compute(predictor: Predictor, inputs: EncodedTensors): Promise<EncodedTensors> {
  const outputs = await predictor.run(mapValues(decodeTensors(inputs), fromRaw))
  return encodeTensors(mapValues(outputs, ({ type, shape, data }, name) => toRaw(name, type as ElementType, shape, data)))
}

await reply(0, async () => {
  const { folder, provider, threads } = workerData as { folder: string; provider: string; threads: number }
  const model = await OnnxModel.read(join(folder, MODEL_FILE), { name: 'the model' })
  const outputs = model.outputs.filter(({ type }) => isElementType(type)).map(({ name }) => name)
  const predictor = await Predictor.load(model, { provider, threads, outputs })
  parentPort!.on('message', ({ id, inputs }: { id: number; inputs: EncodedTensors }) => reply(id, () => compute(predictor, inputs)))
  return {}
})
