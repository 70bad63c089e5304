import { InvalidParametersError } from '../../../common/index.ts'
import { parseLoss, parseModelName } from '../../../models/index.ts'
import type { JobSpec } from '../service-types.ts'
import { modelFileName } from './file-name.ts'
import { sourceOf } from './open.ts'
import type { CollectOptions, ModelContext } from './source.ts'

/**
 * Performs the checks of a model that do not depend on the dataset.
 *
 * @param spec - its `model` is a zoo name or a local path
 * @throws InvalidParametersError, MalformedError naming the file and the problem
 */
export async function checkModel(spec: ModelContext['spec'], options: { signal?: AbortSignal } = {}): Promise<void> {
  // Another engine has its own models and losses, and checks them when the job is submitted.
  if (spec.engine !== undefined) return
  if (spec.loss !== undefined) parseLoss(spec.loss)
  const source = sourceOf(spec.model)
  if (spec.weights !== undefined && source?.takesWeights !== true) {
    throw new InvalidParametersError(`--weights requires a Caffe net (.prototxt), but the model is ${spec.model}; remove the flag`)
  }
  if (source === undefined) parseModelName(spec.model)
  else await source.collect(spec.model, modelFileName(spec.model), { ...options, ...weightsOf(spec) })
}

/** Returns the options for {@link ModelSource.collect}. */
export function weightsOf({ weights, resume, freeze }: ModelContext['spec'] & Pick<JobSpec, 'resume'>): CollectOptions {
  return { weights, resume, freeze }
}

/** Returns the training settings in a model file. `model` is a local path, or the name of a zoo model, which has no settings. */
export async function modelSettings(model: string, options: { signal?: AbortSignal } = {}): Promise<Partial<JobSpec>> {
  return (await sourceOf(model)?.settings?.(model, options)) ?? {}
}

/**
 * Returns the dataset that a model file refers to, or undefined if it refers to none.
 *
 * @param model - a zoo name or a local path
 * @throws NotFoundError if that dataset is missing
 */
export async function modelData(model: string, options: { signal?: AbortSignal } = {}): Promise<string | undefined> {
  return await sourceOf(model)?.data?.(model, options)
}

/**
 * Returns one line for each setting of a model file that is ignored or replaced.
 *
 * @param model - a zoo name or a local path
 * @param options.data - the dataset that the job trains on
 */
export async function modelNotes(model: string, options: { data?: string; signal?: AbortSignal } = {}): Promise<string[]> {
  return (await sourceOf(model)?.notes?.(model, options)) ?? []
}
