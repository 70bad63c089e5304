import { GradmeshError, InvalidParametersError, MalformedError } from '../../../common/index.ts'
import {
  type DataType,
  freezeParameters,
  type Graph,
  parseLoss,
  type TrainingGraph,
  type TrainingOptions,
  trainingGraph
} from '../../../models/index.ts'
import { labelsFor } from './labels.ts'
import type { ModelContext, OpenedModel } from './source.ts'

/** The input types that dataset values can be converted to. */
const INPUT_TYPES: readonly DataType[] = ['float32', 'float64', 'int32', 'int64', 'uint8']

/**
 * Builds the training graph with the job's loss and frozen parameters, and checks it against the job's dataset.
 *
 * @param name - the model's name in error messages
 * @throws InvalidParametersError if the graph does not match the loss or the dataset
 */
export function trainable(whole: Graph, { spec, data, block = 1, portable = false, stages = 1 }: ModelContext, name: string): OpenedModel {
  const graph = spec.freeze === undefined || spec.freeze.length === 0 ? whole : freezeParameters(whole, spec.freeze)
  if (graph.parameters.size === 0) throw new InvalidParametersError(`${name} has no trainable parameters (float initializers)`)
  const loss = parseLoss(spec.loss ?? 'softmax-ce')
  const scaled = data.scaling === undefined ? {} : { scaling: data.scaling }
  const training = differentiated(graph, { loss, block, portable, stages, ...scaled }, name)
  const { data: input } = training.inputs
  if (!INPUT_TYPES.includes(input.type)) {
    throw new InvalidParametersError(`${name} takes samples of type ${input.type}; the supported types are ${INPUT_TYPES.join(', ')}`)
  }
  if (!sameSamples(input.shape, data.shape)) {
    const hint = graph.inputs.includes(input.name)
      ? ''
      : ` (the concatenation of its inputs ${graph.inputs.join(', ')}; if the last one is for labels, pass --loss output:NAME)`
    throw new InvalidParametersError(
      `${name} takes samples of [${input.shape.join(', ')}]${hint} and the data has [${data.shape.join(', ')}]; choose other data, or export the model for this shape`
    )
  }
  const scores = graph.outputs[0]!
  const shape = graph.types.get(scores)!.shape
  if (!loss.startsWith('output:') && typeof shape[0] === 'number') {
    throw new InvalidParametersError(
      `${name}: its output '${scores}' has the fixed shape [${shape.join(', ')}]; export the model with a dynamic batch dimension`
    )
  }
  if (loss === 'softmax-ce') {
    const classes = shape[shape.length === 3 ? 2 : 1] as number
    if (classes < data.classes) {
      throw new InvalidParametersError(
        `${name} predicts ${classes} classes, but the data has ${data.classes}; give it one output per class`
      )
    }
  }
  labelsFor(training.inputs.labels, data)
  return { graph, training }
}

function differentiated(graph: Graph, options: TrainingOptions, name: string): TrainingGraph {
  try {
    return trainingGraph(graph, options)
  } catch (error) {
    if (error instanceof GradmeshError) throw error
    // A file can pass validation and still contain a graph that a gradient rule cannot handle.
    const why = error instanceof Error ? error.message.split('\n')[0]!.slice(0, 200) : String(error)
    throw new MalformedError(`${name}: invalid model (${why})`, { cause: error })
  }
}

/** Whether two sample shapes have the same memory layout. Dimensions of 1 are ignored, and the model may take flattened samples. */
function sameSamples(model: number[], data: number[]): boolean {
  const long = (shape: number[]) => shape.filter(d => d !== 1)
  const count = (shape: number[]) => shape.reduce((a, b) => a * b, 1)
  return long(model).join() === long(data).join() || (long(model).length === 1 && count(model) === count(data))
}
