import { InvalidParametersError } from '../common/index.ts'
import type { DataBatch, DatasetInfo, Scaling, Tensor } from '../datasets/index.ts'
import { sampleSize } from '../datasets/index.ts'
import { fitted } from '../training/engines/feeds.ts'
import { isJoinedRow, matchInputs } from '../training/model/inputs.ts'
import type { OnnxModel } from './onnx-model.ts'
import type { InputTensor, TensorInfo } from './types.ts'

/**
 * Turns a batch of a dataset into the inputs of a model, by the same rules as training.
 *
 * @throws InvalidParametersError if the samples do not fit the model
 */
export function feedsOf({ inputs, name }: OnnxModel, dataset: DatasetInfo, batch: DataBatch): Record<string, InputTensor> {
  const names = inputs.map(input => input.name)
  const sources = matchInputs(names, dataset, name)
  if (inputs.length > 1 && isJoinedRow(dataset)) return splitRows(batch.inputs[sources[0]!.name]!, inputs, name)
  const feedOf = (input: TensorInfo, i: number): InputTensor => {
    const source = sources[i]!
    const tensor = batch.inputs[source.name]!
    const takesBytes = dataset.scaling !== undefined && source.name === dataset.inputs[0]!.name && input.type.includes('int')
    return reshaped(takesBytes ? toBytes(tensor, dataset.scaling!) : tensor, input, source, name)
  }
  return Object.fromEntries(inputs.map((input, i) => [input.name, feedOf(input, i)]))
}

function reshaped(tensor: Tensor, input: TensorInfo, source: DatasetInfo['inputs'][0], model: string): Tensor {
  const [count = 0, ...given] = tensor.shape
  const wanted = input.shape.slice(1)
  const fits = (size: number, axis: number) => size === -1 || size === given[axis] || source.shape[axis] === -1
  if (input.shape.length === 0) return tensor
  if (wanted.length === given.length && wanted.every(fits)) return fitted(tensor, { ...input, shape: wanted }, source.padding ?? 0)
  // Dimensions of 1 do not change the layout, and a model may take flattened samples.
  const long = (shape: number[]) => shape.filter(size => size !== 1)
  const sameLayout = long(wanted).join() === long(given).join() || (long(wanted).length === 1 && sampleSize(wanted) === sampleSize(given))
  if (sameLayout) return { data: tensor.data, shape: [count, ...wanted] }
  throw mismatch(model, `[${wanted.join(', ')}]`, given)
}

/** Splits rows that hold the values of all of a model's inputs, one after another. */
function splitRows({ data, shape: [count = 0, ...given] }: Tensor, inputs: TensorInfo[], model: string): Record<string, InputTensor> {
  const shapes = inputs.map(input => input.shape.slice(1))
  const dynamic = shapes.filter(shape => shape.includes(-1))
  const total = (some: number[][]) => some.reduce((sum, shape) => sum + Math.abs(sampleSize(shape)), 0)
  // The inputs may share one dynamic size, such as the length of a sequence.
  const shared = dynamic.length === 0 ? 1 : (sampleSize(given) - total(shapes) + total(dynamic)) / total(dynamic)
  const resolved = shapes.map(shape => shape.map(size => (size === -1 ? shared : size)))
  if (!Number.isInteger(shared) || shared < 1 || total(resolved) !== sampleSize(given)) {
    throw mismatch(model, inputs.map(({ name }, i) => `[${shapes[i]!.join(', ')}] in '${name}'`).join(' and '), given)
  }
  const feeds: Record<string, InputTensor> = {}
  let offset = 0
  for (const [i, shape] of resolved.entries()) {
    const size = sampleSize(shape)
    const values = new Float64Array(count * size)
    for (let row = 0, at = offset; row < count; row++, at += sampleSize(given)) values.set(data.subarray(at, at + size), row * size)
    feeds[inputs[i]!.name] = { data: values, shape: [count, ...shape] }
    offset += size
  }
  return feeds
}

function toBytes({ data, shape }: Tensor, { mean, scale }: Scaling): Tensor {
  const plane = sampleSize(shape.slice(1)) / mean.length
  const bytes = new Int32Array(data.length)
  for (let i = 0; i < bytes.length; i++) bytes[i] = Math.round(data[i]! / scale + mean[Math.floor(i / plane) % mean.length]!)
  return { data: bytes, shape }
}

function mismatch(model: string, wanted: string, given: number[]): InvalidParametersError {
  return new InvalidParametersError(
    `${model} takes samples of ${wanted}, but the data has [${given.join(', ')}]; give data of the shape that the model was trained on`
  )
}
