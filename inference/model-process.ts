/** The process of the model actor, which keeps a long batch or a crash in ONNX Runtime away from the node. */
import { connectToParent, type Side } from '../system/ipc/index.ts'
import type { CheckpointedJob } from '../training/hosting.ts'
import { Predictor } from './predictor.ts'
import { openTrainedModel } from './trained-model.ts'
import type { InputTensor } from './types.ts'

export interface ModelProcess {
  calls: {
    /** Returns the model's signature. With `stopped`, the folder has a checkpoint of that job instead of a model. */
    load(source: { folder: string; stopped?: CheckpointedJob }): unknown
    run(inputs: Record<string, InputTensor>): unknown
  }
}

let predictor: Predictor

async function load({ folder, stopped }: Parameters<ModelProcess['calls']['load']>[0]): Promise<unknown> {
  if (stopped !== undefined) await (await import('../training/hosting.ts')).exportCheckpoint(stopped, folder)
  const { onnx, description } = await openTrainedModel(folder)
  predictor = await Predictor.load(onnx)
  return { inputs: onnx.inputs, outputs: onnx.outputs, classNames: description?.classNames }
}

connectToParent<Side, ModelProcess>({ calls: { load, run: inputs => predictor.run(inputs) } })
