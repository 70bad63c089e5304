import { InvalidParametersError } from '../../../common/index.ts'
import type { TrainingGraph } from '../../../models/index.ts'
import type { ModelContext } from './source.ts'

/** Converts the labels of a batch from the dataset's representation to the one that a training graph takes. */
export type LabelEncoder = (labels: Int32Array<ArrayBuffer>) => Int32Array<ArrayBuffer> | Float32Array<ArrayBuffer>

/**
 * Returns the label conversion for a loss. Integer labels get the class index. Float labels get a one-hot vector, or the class index if
 * there is one value per sample. Text has one class per position. Regression targets are passed unchanged.
 *
 * @throws InvalidParametersError if the loss needs any other kind of label
 */
export function labelsFor(labels: TrainingGraph['inputs']['labels'], data: ModelContext['data']): LabelEncoder {
  const size = labels.shape.reduce((a, b) => a * b, 1)
  const { positions = 1, targets = false } = data
  if (targets) {
    if (labels.type !== 'float32' || size !== positions) {
      throw new InvalidParametersError(
        `the model's labels are ${labels.type} [${['N', ...labels.shape].join(', ')}], but the data has ${positions} regression targets per sample; choose a loss with float targets (mse, l1, huber, bce, soft-ce) and a model with that many outputs`
      )
    }
    return from => new Float32Array(from.buffer, from.byteOffset, from.length)
  }
  if (labels.type === 'float32' && positions === 1) {
    if (size === 1) return from => new Float32Array(from)
    if (size === data.classes) return from => oneHot(from, size)
  } else if ((labels.type === 'int32' || labels.type === 'int64') && size === positions) return from => from
  throw new InvalidParametersError(
    `the model's labels are ${labels.type} [${['N', ...labels.shape].join(', ')}], which does not match the data (${data.classes} classes${positions === 1 ? '' : `, ${positions} labels per sample`}); choose another loss or other data`
  )
}

function oneHot(labels: Int32Array, classes: number): Float32Array<ArrayBuffer> {
  const into = new Float32Array(labels.length * classes)
  for (const [i, label] of labels.entries()) if (label >= 0 && label < classes) into[i * classes + label] = 1
  return into
}
