/** The loss functions. Each appends nodes for the summed loss, the number of samples in that sum and the number of correct predictions. */

import { InvalidParametersError } from '../../common/index.ts'
import { binaryCrossEntropy, huber, meanAbsoluteError, meanSquaredError } from './regression.ts'
import { classAxis, softCrossEntropy, softmaxCrossEntropy } from './softmax-cross-entropy.ts'
import type { LossDefinition } from './types.ts'

/** One class per sample, or per position in a sample. The shape is that of the scores without the class axis. */
const classes: LossDefinition['labels'] = (scores, name) => {
  const axis = classAxis(scores, name)
  return { type: 'int32', shape: scores.filter((_, i) => i > 0 && i !== axis) }
}

const targets: LossDefinition['labels'] = scores => ({ type: 'float32', shape: scores.slice(1) })

const table = {
  'softmax-ce': { labels: classes, build: softmaxCrossEntropy },
  'soft-ce': { labels: targets, build: softCrossEntropy },
  bce: { labels: targets, build: binaryCrossEntropy },
  mse: { labels: targets, build: meanSquaredError },
  l1: { labels: targets, build: meanAbsoluteError },
  huber: { labels: targets, build: huber }
} satisfies Record<string, LossDefinition>

/** The name of a built-in loss, or `output:NAME` to use one of the model's outputs as the loss. */
export type LossName = keyof typeof table | `output:${string}`

/** The built-in losses, which are appended to a model. */
export const losses: Readonly<Record<keyof typeof table, LossDefinition>> = table

/** The valid loss names, for error messages and help text. */
export const lossNames: readonly string[] = [...Object.keys(table), 'output:NAME']

/** @throws InvalidParametersError that lists the known names */
export function parseLoss(text: string): LossName {
  if (Object.hasOwn(table, text) || /^output:./s.test(text)) return text as LossName
  throw new InvalidParametersError(`unknown loss '${text.slice(0, 100)}'; choose one of ${lossNames.join(', ')}`)
}
