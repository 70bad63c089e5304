import { hash32, InvalidParametersError } from '../../common/index.ts'
import type { Tensor } from '../../datasets/index.ts'
import type { GraphInput } from '../../models/index.ts'
import type { OpenedModel } from '../model/source.ts'
import type { Batch } from './engine.ts'
import type { GraphBatch } from './onnx-runner.ts'
import { checkTableBounds } from './table-bounds.ts'

/** The label that pads the labels of a short sample. Losses ignore it. */
const IGNORED_LABEL = -1

/** Gives the tensors of a batch the names and shapes of a training graph's inputs. */
export function feedsOf({ graph, training, sources, encodeLabels }: OpenedModel, seed: number | string, batch: Batch): GraphBatch {
  const { named, labels, samples } = training.inputs
  const { count, ids, epoch } = batch
  const feeds: GraphBatch['feeds'] = {}
  for (const [i, { name, padding = 0 }] of sources.entries()) feeds[named[i]!.name] = fitted(batch.inputs[name]!, named[i]!, padding)
  checkTableBounds(
    graph,
    feeds,
    `${epoch === undefined ? 'an evaluation' : 'a training'} batch of ${count} sample${count === 1 ? '' : 's'}`
  )
  feeds[labels.name] = fitted(encodeLabels(batch.labels), labels, IGNORED_LABEL)
  if (samples !== undefined) {
    // A sample's seed depends only on the job's seed, the epoch and its id, so it gets the same dropout mask on any trainer.
    feeds[samples.name] = { data: Int32Array.from(ids, id => hash32(`${seed}/${epoch ?? 'test'}/${id}`) >>> 1), shape: [count] }
  }
  return { count, feeds }
}

/** Reshapes a tensor for an input. If the batch is shorter than a size that the input fixes, it is padded at the end of that axis. */
export function fitted(tensor: Tensor, input: Pick<GraphInput, 'name' | 'shape'>, padding: number): Tensor {
  const [count = 0, ...given] = tensor.shape
  const shape = [count, ...input.shape.map((size, axis) => (size === -1 ? given[axis]! : size))]
  const sizeOf = (dims: number[]) => dims.reduce((a, b) => a * b, 1)
  if (sizeOf(shape) === tensor.data.length) return { data: tensor.data, shape }
  if (shape.length !== tensor.shape.length || tensor.shape.some((size, axis) => size > shape[axis]!)) {
    throw new InvalidParametersError(
      `input '${input.name}' of the model takes samples of [${input.shape.join(', ')}], but a batch has [${given.join(', ')}]; ` +
        `add max-length=${input.shape[0]} to the data's options to cut longer samples, or use a model with a dynamic axis`
    )
  }
  const data = (tensor.data instanceof Int32Array ? new Int32Array(sizeOf(shape)) : new Float32Array(sizeOf(shape))).fill(padding)
  const copy = (axis: number, from: number, to: number): void => {
    const [size, step] = [tensor.shape[axis]!, shape[axis]!]
    if (axis === shape.length - 1) data.set(tensor.data.subarray(from * size, (from + 1) * size), to * step)
    else for (let i = 0; i < size; i++) copy(axis + 1, from * size + i, to * step + i)
  }
  copy(0, 0, 0)
  return { data, shape }
}
