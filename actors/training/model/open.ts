import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { buildNamedModel } from '../../../models/index.ts'
import { modelFileName } from './file-name.ts'
import { onnxSource } from './onnx.ts'
import type { ModelContext, ModelSource, OpenedModel } from './source.ts'
import { sources } from './sources.ts'
import { trainable } from './trainable.ts'

/** The kind of file that a model's name ends in; undefined for a model of the zoo. */
export function sourceOf(model: string): ModelSource | undefined {
  const end = model.toLowerCase()
  return sources.find(s => end.endsWith(s.ending))
}

/**
 * Opens what a job trains.
 *
 * @param folder - where the files lie that the job carries
 * @throws InvalidParametersError, MalformedError naming what is wrong
 */
export async function openModel(context: ModelContext, folder: string, options: { signal?: AbortSignal } = {}): Promise<OpenedModel> {
  const { spec, data } = context
  const source = sourceOf(spec.model)
  // A file of ONNX says itself what its samples look like; TensorFlow's have the channels last.
  if (source !== onnxSource) checkChannels(data.shape)
  if (source === undefined) return trainable(buildNamedModel(spec.model, data), context, spec.model)
  return await source.open(join(folder, modelFileName(spec.model)), context, options)
}

/** Layers take the first dimension for the channels, so that pictures with the channels last would train, and badly. */
function checkChannels(shape: number[]): void {
  const few = (size: number) => size === 1 || size === 3 || size === 4
  const [first = 0, second = 0, last = 0, more] = shape
  if (more !== undefined || !few(last) || few(first) || Math.min(first, second) <= last) return
  // Signals of several channels have a last dimension of 1, too.
  if (last === 1 && first !== second) return
  throw new InvalidParametersError(
    `the data's samples are [${shape.join(', ')}], as of pictures with the channels last, which go first here: ` +
      'write the arrays after numpy.moveaxis(x, -1, 1), or with fewer dimensions where they are no pictures'
  )
}
