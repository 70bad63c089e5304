// Describes a model whose training data gradmesh has not read, from the preprocessing that was saved with it.
import { DEFAULT_INPUT } from './basic-dataset.ts'
import type { ImageSettings } from './encodings/image-settings.ts'
import type { LabelSettings } from './encodings/labels.ts'
import { DEFAULT_MAX_LENGTH, type TextSettings, textEncoding } from './encodings/text.ts'
import { parseTokenizer } from './formats/text/tokenizer.ts'
import type { ModelDescription, Preprocessing, TensorSpec } from './types.ts'

/** The description names this as its data. Other data counts as new. */
const UNKNOWN_DATA = 'script'
/** transformers writes a larger number for a tokenizer without a limit. */
const MAX_REAL_LENGTH = 2 ** 24

export interface ModelLabels {
  classes: number
  names?: string[]
  loss: 'softmax-ce' | 'bce' | 'mse'
}

/** The model takes one text column, or a pair, whatever their names. @throws MalformedError if the tokenizer is invalid */
export function describeTextModel(
  given: Pick<TextSettings, 'tokenizer' | 'maxLength' | 'typeIds'> & { padding: number | undefined },
  labels: ModelLabels
): ModelDescription {
  const { vocabulary, padId, maxLength: own } = parseTokenizer(given.tokenizer, "the model's tokenizer.json")
  const maxLength = own ?? (given.maxLength <= MAX_REAL_LENGTH ? given.maxLength : DEFAULT_MAX_LENGTH)
  const settings: TextSettings = { ...given, fields: [], vocabulary, maxLength, padding: given.padding ?? padId ?? 0 }
  const input = { encoding: textEncoding.name, name: DEFAULT_INPUT, fields: [], settings }
  return describe(textEncoding.tensors(settings, DEFAULT_INPUT).tensors, input, labels)
}

export function describeImageModel(
  transform: Pick<ImageSettings, 'height' | 'width' | 'resize' | 'mean' | 'std'>,
  labels: ModelLabels
): ModelDescription {
  const { height, width, mean } = transform
  const settings: ImageSettings = { ...transform, field: 'image', exif: true, channels: mean.length, bgr: false, augment: {} }
  const input = { encoding: 'image', name: DEFAULT_INPUT, fields: ['image'], settings }
  return describe([{ name: DEFAULT_INPUT, type: 'float32', shape: [mean.length, height, width] }], input, labels)
}

function describe(inputs: TensorSpec[], input: Preprocessing['inputs'][0], { classes, names, loss }: ModelLabels): ModelDescription {
  const targets = loss !== 'softmax-ce'
  const shape = targets ? [classes] : []
  const settings: LabelSettings = { kind: targets ? 'target' : names ? 'name' : 'index', classes, shape, ...(names && { names }) }
  return {
    ...{ version: 1, data: UNKNOWN_DATA, inputs, classes, loss },
    labels: { name: 'labels', type: targets ? 'float32' : 'int32', shape },
    ...(targets && { targets }),
    ...(names && { classNames: names }),
    preprocessing: { inputs: [input], label: { fields: ['label'], settings } }
  }
}
