import type { ModelDescription, OpenOptions } from '../../datasets/index.ts'
import type { PytorchSettings } from '../pytorch-model.ts'
import type { Interpretation } from '../scores.ts'
import type { InferenceSpec } from '../types.ts'

export const MODEL_FILE = 'model/model.onnx'
/** The files of a PyTorch model, which has no `MODEL_FILE`. */
export const CODE_FILE = 'model/code.json'
export const WEIGHTS_FILE = 'model/model.safetensors'
export const PLAN_FILE = 'model/plan.json'
/** Begins the message of a job that failed because of its model or its data. */
export const INVALID_INPUT = 'invalid input: '

/** The content of {@link PLAN_FILE}, which holds what may be too large for the job's record. */
export interface Plan {
  interpretation: Interpretation
  description?: ModelDescription
  parts: number
  /** It is present for a PyTorch model. */
  pytorch?: PytorchSettings | undefined
}

/** Returns the options with which every node opens the data for a model. */
export function dataOptions(
  description: ModelDescription | undefined,
  { task, loss, keep }: Pick<InferenceSpec, 'task' | 'loss' | 'keep'>
): OpenOptions {
  if (description === undefined) return { labelsOptional: true, model: { loss }, keep }
  // Only a test needs labels that the model knows. Features are often extracted for other classes.
  return { describedBy: description, keep, ...(task !== 'test' && { labels: task === 'predict' ? 'none' : 'own' }) }
}
