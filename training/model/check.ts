import { InvalidParametersError } from '../../common/index.ts'
import { parseLoss, parseModelName } from '../../models/index.ts'
import { isSafetensors, modelFileName } from '../names/model-file.ts'
import type { JobSpec } from '../spec/index.ts'
import { sourceOf } from './open.ts'
import type { CollectOptions, ModelContext, ModelFile } from './source.ts'
import { collectWeights } from './weights.ts'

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
  if (spec.weights !== undefined && !isSafetensors(spec.weights) && source?.takesWeights !== true) {
    throw new InvalidParametersError(
      `--weights takes a .safetensors file, not ${spec.weights}; a .caffemodel requires a Caffe net (.prototxt), ` +
        'and a PyTorch state_dict is converted with safetensors.torch.save_file'
    )
  }
  if (source === undefined) parseModelName(spec.model)
  await collectModel(spec, modelFileName(spec.model), { ...options, checkOnly: true })
}

/**
 * Reads the files that a job of the ONNX engine needs: those of the model unless it is built in, and those of its initial weights.
 *
 * @param name - the name of the model's main file in the job
 */
export async function collectModel(
  spec: ModelContext['spec'],
  name: string,
  options: Pick<CollectOptions, 'signal' | 'checkOnly'> = {}
): Promise<ModelFile[]> {
  const files = await sourceOf(spec.model)?.collect(spec.model, name, { ...options, ...collectOptions(spec) })
  return [...(files ?? []), ...(await collectWeights(spec.weights, options))]
}

/** Returns the options for {@link ModelSource.collect}. */
function collectOptions(spec: ModelContext['spec'] & Partial<Pick<JobSpec, 'resume' | 'optimizer'>>): CollectOptions {
  const { weights, resume, freeze } = spec
  // A source looks at the checkpoint and the patterns to choose version 1 of its reader, which has none of these settings.
  const isNewer = isSafetensors(weights) || (spec.replaceHead ?? spec.lora) !== undefined
  const patterns = [...(freeze ?? []), ...(spec.optimizer?.groups ?? []).map(group => group.parameters)]
  return { weights: isSafetensors(weights) ? undefined : weights, freeze, ...(!isNewer && { resume, patterns }) }
}
