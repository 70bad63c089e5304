import type { ActorType } from '../actors/index.ts'
import type { InputTensor, OutputTensor, TensorInfo } from './types.ts'

/** The calls of {@link Model}. */
export type ModelCalls = {
  /** Returns the model's inputs and outputs, and the names of its classes if it has any. */
  describe(): Promise<{ inputs: TensorInfo[]; outputs: TensorInfo[]; classNames?: string[] }>
  /** Computes one batch. Inputs and outputs are keyed by name. The values must already be preprocessed. */
  run(inputs: Record<string, InputTensor>): Promise<Record<string, OutputTensor>>
}

/**
 * An ONNX model, as an actor that every node provides. Its key is the id of a finished or stopped training job, or in a deployed module
 * `import.meta.resolve('./net.onnx')`, which deploys that file with the code. That key follows from the file's name and content, so new
 * code with the same file keeps the loaded model. The model runs in its own process, outside the memory limit of the sandbox, until it has
 * been idle for five minutes. A job's model is available for as long as the mesh keeps the job's files.
 *
 * @example
 * const outputs = await context.at(Model, job).call('run', { data: { data: pixels, shape: [1, 1, 28, 28] } })
 */
export const Model: ActorType<ModelCalls> = { name: 'gradmesh-model' }
