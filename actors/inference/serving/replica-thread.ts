/** The compute thread of a replica. A batch blocks its thread, which would otherwise delay the replica's heartbeats. */
import { join } from 'node:path'
import { connectToParent, type Side } from '../../../ipc/index.ts'
import { OnnxModel } from '../onnx-model.ts'
import { Predictor } from '../predictor.ts'
import { decodeTensors, type ElementType, type EncodedTensors, encodeTensors, fromRaw, isElementType, mapValues, toRaw } from './tensors.ts'
import { MODEL_FILE } from './types.ts'

interface LoadRequest {
  folder: string
  provider: string
  threads: number
}

export interface ReplicaThread {
  calls: { load(request: LoadRequest): void; compute(inputs: EncodedTensors): EncodedTensors }
}

let predictor: Predictor

async function compute(inputs: EncodedTensors): Promise<EncodedTensors> {
  const outputs = await predictor.run(mapValues(decodeTensors(inputs), fromRaw))
  return encodeTensors(mapValues(outputs, ({ type, shape, data }, name) => toRaw(name, type as ElementType, shape, data)))
}

async function load({ folder, provider, threads }: LoadRequest): Promise<void> {
  const model = await OnnxModel.read(join(folder, MODEL_FILE), { name: 'the model' })
  const outputs = model.outputs.filter(({ type }) => isElementType(type)).map(({ name }) => name)
  predictor = await Predictor.load(model, { provider, threads, outputs })
}

connectToParent<Side, ReplicaThread>({ calls: { load, compute } })
