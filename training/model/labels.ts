import { InvalidParametersError } from '../../common/index.ts'
import type { Tensor } from '../../datasets/index.ts'
import type { TrainingGraph } from '../../models/index.ts'
import type { ModelContext, ModelData } from './source.ts'

/** Converts the labels of a batch from the dataset's representation to the one that a training graph takes. */
export type LabelEncoder = (labels: Tensor) => Tensor

/**
 * Returns the data as a loss sees it. With a loss that takes numbers, several integers per sample are targets and not classes, as one-hot
 * rows are for `soft-ce` and multi-hot rows for `bce`.
 */
export function dataForLoss(data: ModelData, loss: string | undefined): ModelData {
  const { positions, targets, classes, labels } = data
  const numbers = ['mse', 'l1', 'huber'].includes(loss ?? '') || (['soft-ce', 'bce'].includes(loss ?? '') && classes <= 2)
  return numbers && !targets && positions !== undefined && !labels?.shape.includes(-1)
    ? { ...data, targets: true, classes: positions }
    : data
}

/**
 * Returns the label conversion for a loss. Integer labels get the class index. Float labels get a one-hot vector, or the class index if
 * there is one value per sample. Text has one class per position. Regression targets are passed unchanged.
 *
 * @throws InvalidParametersError if the loss needs any other kind of label
 */
export function labelsFor(labels: TrainingGraph['inputs']['labels'], data: ModelData): LabelEncoder {
  const { positions = 1, targets = false, classes } = data
  const size = labels.shape.includes(-1) ? undefined : labels.shape.reduce((a, b) => a * b, 1)
  const described = `the model's labels are ${labels.type} [${['N', ...labels.shape].join(', ')}]`
  if (targets) {
    if (labels.type === 'float32' && size === positions) return given => given
    throw new InvalidParametersError(
      `${described}, but the data has ${positions} regression target${positions === 1 ? '' : 's'} per sample; choose a loss with float ` +
        'targets (mse, l1, huber, bce, soft-ce) and a model with that many outputs'
    )
  }
  if (labels.type === 'float32' && positions === 1) {
    if (size === 1) return given => given
    if (size === classes) return given => oneHot(given, size)
  } else if (labels.type === 'int32' || labels.type === 'int64') {
    // Labels of varying length are padded to the length of a model that has a fixed one.
    const varies = data.labels?.shape.includes(-1) === true
    if (size === positions || (varies && (size === undefined || size > positions))) return given => given
  }
  const each = positions === 1 ? '' : `, ${positions} labels per sample`
  throw new InvalidParametersError(
    `${described}, which does not match the data (${classes} classes${each}); choose another loss or other data`
  )
}

/** @throws InvalidParametersError if the loss cannot apply the job's label options */
export function checkLabelOptions({ ignoreLabel, labelSmoothing }: ModelContext['spec'], loss: string): void {
  if (labelSmoothing && loss !== 'softmax-ce' && loss !== 'soft-ce') {
    throw new InvalidParametersError(`--label-smoothing needs --loss softmax-ce or soft-ce, but the loss is ${loss}`)
  }
  if (ignoreLabel !== undefined && loss !== 'softmax-ce' && !loss.startsWith('output:')) {
    throw new InvalidParametersError(`--ignore-label needs --loss softmax-ce, but the loss is ${loss}`)
  }
}

function oneHot({ data: labels }: Tensor, classes: number): Tensor {
  const data = new Float32Array(labels.length * classes)
  for (const [i, label] of labels.entries()) if (label >= 0 && label < classes) data[i * classes + label] = 1
  return { data, shape: [labels.length, classes] }
}
