import { join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { buildNamedModel } from '../../models/index.ts'
import { modelFileName } from '../names/model-file.ts'
import { caffeSource } from './caffe.ts'
import { descriptionSources } from './description.ts'
import { builtFor, inputsOf } from './inputs.ts'
import { dataForLoss } from './labels.ts'
import { onnxSource } from './onnx.ts'
import type { ModelContext, ModelSource, OpenedModel, OpenModelOptions } from './source.ts'
import { trainable } from './trainable.ts'
import { openWeights } from './weights.ts'

/** The file types that `--model` accepts. */
const sources: readonly ModelSource[] = [onnxSource, caffeSource, ...descriptionSources]

/** Returns the source for a model's file extension, or undefined for a zoo model. */
export function sourceOf(model: string): ModelSource | undefined {
  const end = model.toLowerCase()
  return sources.find(s => end.endsWith(s.ending))
}

/**
 * Opens a job's model and builds its training graph.
 *
 * @param folder - the folder with the job's model files
 * @throws InvalidParametersError, MalformedError naming the problem
 */
export async function openModel(context: ModelContext, folder: string, options: OpenModelOptions = {}): Promise<OpenedModel> {
  const { spec } = context
  const source = sourceOf(spec.model)
  const inputs = inputsOf(context.data)
  // Only an ONNX file names its inputs. Any other model takes the first one.
  const data = { ...dataForLoss(context.data, spec.loss), inputs: source === onnxSource ? inputs : inputs.slice(0, 1) }
  // An ONNX file declares its own input layout, which is channels-last in models from TensorFlow.
  if (source !== onnxSource) checkChannels(data.shape)
  const full = { ...context, data, weights: await openWeights(spec.weights, folder) }
  const opened =
    source === undefined
      ? trainable(buildNamedModel(spec.model, builtFor(data)), full, spec.model)
      : await source.open(join(folder, modelFileName(spec.model)), full, options)
  const unused = inputs.map(input => input.name).filter(name => !opened.sources.some(input => input.name === name))
  if (unused.length === 0) return opened
  return { ...opened, notes: [...(opened.notes ?? []), `the model has no input for ${unused.join(', ')} of the data, which is not used`] }
}

/** Rejects channels-last images. Layers treat the first dimension as the channels, so such data would train poorly without an error. */
function checkChannels(shape: number[]): void {
  const few = (size: number) => size === 1 || size === 3 || size === 4
  const [first = 0, second = 0, last = 0, more] = shape
  if (more !== undefined || !few(last) || few(first) || Math.min(first, second) <= last) return
  // Multichannel signals also have a last dimension of 1.
  if (last === 1 && first !== second) return
  throw new InvalidParametersError(
    `the data's samples have shape [${shape.join(', ')}], which looks like images with the channels last, but channels must come first; ` +
      'save the arrays after numpy.moveaxis(x, -1, 1), or with fewer dimensions if they are not images'
  )
}
