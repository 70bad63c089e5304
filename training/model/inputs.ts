/** Matches the input tensors of a dataset with the inputs of a model. */
import { InvalidParametersError } from '../../common/index.ts'
import { type DatasetInfo, DEFAULT_INPUT, type TensorSpec } from '../../datasets/index.ts'
import type { ModelData } from './source.ts'

/** Returns the properties of a dataset that a model depends on, as plain data that can be sent to another process. */
export function describeData({ fingerprint, scaling, inputs, labels }: DatasetInfo): ModelData & Pick<DatasetInfo, 'inputs' | 'labels'> {
  return { ...fingerprint, inputs, labels, ...(scaling && { scaling }) }
}

export function inputsOf({ inputs, shape }: ModelData): TensorSpec[] {
  return inputs ?? [{ name: DEFAULT_INPUT, type: 'float32', shape }]
}

/** Whether the data has a single unnamed input. For a model with several inputs, each sample then holds the values of all of them. */
export function isJoinedRow(data: ModelData): boolean {
  const [first, second] = inputsOf(data)
  return second === undefined && first!.name === DEFAULT_INPUT && !first!.shape.includes(-1)
}

/**
 * Returns the dataset's tensor for each data input of a model, or a single tensor if the model takes joined rows.
 *
 * @param model - the model's name in error messages
 * @throws InvalidParametersError if the data lacks one of the inputs
 */
export function matchInputs(names: string[], data: ModelData, model: string): TensorSpec[] {
  const given = inputsOf(data)
  const named = (name: string) => given.find(input => input.name === name)
  if (isJoinedRow(data)) return given
  if (names.length === 1 && (given.length === 1 || names[0] === DEFAULT_INPUT)) return [named(names[0]!) ?? given[0]!]
  const missing = names.filter(name => named(name) === undefined)
  if (missing.length === 0) return names.map(name => named(name)!)
  const flags = missing.map(name => `--input ${name}=COLUMN`).join(' ')
  throw new InvalidParametersError(
    `${model} needs the input${missing.length === 1 ? '' : 's'} ${missing.join(', ')}, but the data has ` +
      `${given.map(input => input.name).join(', ')}; name a column for each input with --input NAME=COLUMN, here ${flags}`
  )
}

/** Returns the largest shape that a sample of an input can have. A size stays −1 if the dataset gives no limit for it. */
export function limitOf(input: TensorSpec, data: ModelData): number[] {
  const first = inputsOf(data)[0]!
  // Inputs with the shape of the first one, such as the mask of its tokens, share its limit.
  return input.shape.join() === first.shape.join() ? data.shape : input.shape
}

/** Returns the data as a model sees it whose layers are built for the first input. */
export function builtFor(data: ModelData) {
  const { shape, classes, targets, positions } = data
  const { type, vocabulary } = inputsOf(data)[0]!
  return { shape, classes, targets, vocabulary, labelPerSample: type === 'int32' && (positions === undefined || targets === true) }
}
