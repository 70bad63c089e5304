import { GradmeshError, InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import type { TensorSpec } from '../../datasets/index.ts'
import {
  type DataType,
  dataInputs,
  findCutInput,
  fineTune,
  type Graph,
  type GraphInput,
  parseLoss,
  type TrainingGraph,
  type TrainingOptions,
  trainingGraph
} from '../../models/index.ts'
import { inputsOf, isJoinedRow, limitOf, matchInputs } from './inputs.ts'
import { checkLabelOptions, labelsFor } from './labels.ts'
import type { ModelContext, ModelData, OpenedModel } from './source.ts'

/** The input types that dataset values can be converted to. */
const INPUT_TYPES: readonly DataType[] = ['float32', 'float64', 'int32', 'int64', 'uint8', 'bool']

/** Frozen weights are part of the training graph, which ONNX limits to 2 GiB. This leaves space for the nodes. */
const MAX_FROZEN_BYTES = 2 ** 31 - 2 ** 27

/**
 * Builds the training graph with the job's loss and fine-tuning settings, and checks it against the job's dataset.
 *
 * @param name - the model's name in error messages
 * @throws InvalidParametersError if the graph does not match the loss or the dataset
 */
export function trainable(whole: Graph, context: ModelContext, name: string): OpenedModel {
  const { spec, data, weights } = context
  const loss = parseLoss(spec.loss ?? (data.targets ? 'mse' : 'softmax-ce'))
  checkLabelOptions(spec, loss)
  const { graph, summary, notes } = fineTune(whole, {
    weights,
    freeze: spec.freeze,
    head: spec.replaceHead && { outputs: data.classes, loss },
    lora: spec.lora === undefined ? undefined : { rank: spec.lora, alpha: spec.loraAlpha, targets: spec.loraTargets }
  })
  if (graph.parameters.size === 0) throw new InvalidParametersError(`${name} has no trainable parameters (float initializers)`)
  checkFrozenSize(graph, name)
  if (data.scaled?.kind === 'table' && !data.scaled.isPartly && findCutInput(graph) !== undefined) {
    const advice = 'pass --data-option unscaled=COLUMN for each column of ids'
    throw new InvalidParametersError(`${name} converts its input to integers, but the columns of the table are standardized; ${advice}`)
  }
  const sources = matchInputs(dataInputs(graph, loss.startsWith('output:')), data, name)
  const scaling = sources[0]!.name === inputsOf(data)[0]!.name ? data.scaling : undefined
  const training = differentiated(graph, { loss, ...graphSettings(context), scaling, separateInputs: !isJoinedRow(data) }, name)
  for (const [i, input] of training.inputs.named.entries()) checkInput(input, sources[i]!, data, graph, name)
  const scores = graph.outputs[0]!
  const shape = graph.types.get(scores)!.shape
  if (!loss.startsWith('output:') && typeof shape[0] === 'number' && shape[0] !== graph.types.get(graph.inputs[0]!)!.shape[0]) {
    throw new InvalidParametersError(
      `${name}: its output '${scores}' has the fixed shape [${shape.join(', ')}]; export the model with a dynamic batch dimension`
    )
  }
  if (loss === 'softmax-ce') {
    const classes = shape[shape.length === 3 ? 2 : 1] as number
    if (classes < data.classes) {
      throw new InvalidParametersError(
        `${name} predicts ${classes} classes, but the data has ${data.classes}; give it one output per class, or pass --replace-head`
      )
    }
  }
  return { graph, training, sources, encodeLabels: labelsFor(training.inputs.labels, data), summary, ...(notes.length > 0 && { notes }) }
}

/** Returns the settings of the job and of its device that apply to the training graph of any model. */
export function graphSettings({ spec, block = 1, cpu, portable = false, cuda = false, stages = 1 }: ModelContext) {
  const { labelSmoothing, precision, deterministic, syncBatchNorm } = spec
  return { labelSmoothing, precision, deterministic, syncBatchNorm, block, cpu, portable, cuda, stages }
}

function checkFrozenSize({ frozen = new Set(), constants }: Graph, name: string): void {
  const size = [...frozen].reduce((sum, weight) => sum + (constants.get(weight)?.data.byteLength ?? 0), 0)
  if (size <= MAX_FROZEN_BYTES) return
  throw new TooLargeError(
    `${name} has ${size} bytes of frozen weights, and the limit is ${MAX_FROZEN_BYTES}; freeze fewer, or use the PyTorch engine`
  )
}

function checkInput(input: GraphInput, source: TensorSpec, data: ModelData, graph: Graph, name: string): void {
  if (!INPUT_TYPES.includes(input.type)) {
    throw new InvalidParametersError(`${name} takes samples of type ${input.type}; the supported types are ${INPUT_TYPES.join(', ')}`)
  }
  const limit = limitOf(source, data)
  const fits = (size: number, axis: number) => (source.shape[axis] === -1 ? size === -1 || size >= limit[axis]! : size === limit[axis])
  if (source.shape.includes(-1) ? input.shape.length === limit.length && input.shape.every(fits) : sameSamples(input.shape, limit)) return
  if (limit.length === 3 && String(input.shape) === String([...limit.slice(1), limit[0]])) {
    throw new InvalidParametersError(
      `${name} takes samples of [${input.shape.join(', ')}] and the data has [${limit.join(', ')}], with the channels first; ` +
        `convert the model with tf2onnx's --inputs-as-nchw ${input.name}, or train its .keras file instead`
    )
  }
  const joined =
    ` (the concatenation of its inputs ${graph.inputs.join(', ')}; to feed them separately, pass --input NAME=COLUMN for each; ` +
    'if the last one is for labels, pass --loss output:NAME)'
  const hint = !graph.inputs.includes(input.name) ? joined : graph.inputs.length > 1 ? ` in '${input.name}'` : ''
  const [given, advice] = source.shape.includes(-1)
    ? [`up to [${limit.join(', ')}]`, "set the data's option max-length"]
    : [`[${limit.join(', ')}]`, 'choose other data']
  throw new InvalidParametersError(
    `${name} takes samples of [${input.shape.join(', ')}]${hint} and the data has ${given}; ${advice}, or export the model for this shape`
  )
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
