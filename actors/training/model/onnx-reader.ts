/**
 * Keeps jobs with ONNX files compatible with release 0.1.0, which trains every float initializer as it is stored. A job that reads its
 * model differently carries a marker file, and only nodes with the newer reader take part in it. A job or a checkpoint from the release has
 * no marker, and keeps the parameters that it began with. So does a job that selects a parameter by a name that only the release gives it.
 */
import { join } from 'node:path'
import { GradmeshError } from '../../../common/index.ts'
import { type Graph, type GraphNode, nameMatcher, type ReadModel, readOnnxFile } from '../../../models/index.ts'
import { readSafetensors } from '../checkpoint/safetensors.ts'
import type { CollectOptions, ModelFile } from './source.ts'

export const READER_MARKER: ModelFile = {
  name: 'onnx-reader-2',
  content: new TextEncoder().encode('This job reads its model with version 2 of the ONNX reader of gradmesh.\n')
}

/** The operators that release 0.1.0 can differentiate, or that have no gradient anyway. This list never changes. */
const RELEASED_OPERATORS: ReadonlySet<string> = new Set(
  `Abs Add And ArgMax ArgMin AveragePool BatchNormalization Cast Ceil Celu Clip Concat ConstantOfShape Conv ConvTranspose Cos CumSum
  DepthToSpace Div Dropout Einsum Elu Equal Erf Exp Expand Flatten Floor GRU Gather GatherElements GatherND Gelu Gemm GlobalAveragePool
  GlobalMaxPool Greater GreaterOrEqual GroupNormalization HardSigmoid HardSwish Identity InstanceNormalization IsInf IsNaN LRN LSTM
  LayerNormalization LeakyRelu Less LessOrEqual Log LogSoftmax MatMul Max MaxPool Mean Min Mish Mul Neg NegativeLogLikelihoodLoss Not OneHot
  Or PRelu Pad Pow RandomNormalLike RandomUniformLike Range Reciprocal ReduceL1 ReduceL2 ReduceLogSumExp ReduceMax ReduceMean ReduceMin
  ReduceSum ReduceSumSquare Relu Reshape Resize Round ScatterElements Selu Shape Sigmoid Sign Sin Size Slice Softmax
  SoftmaxCrossEntropyLoss Softplus Softsign SpaceToDepth Split Sqrt Squeeze Sub Sum Tanh ThresholdedRelu Tile TopK Transpose Trilu Unsqueeze
  Where Xor`.split(/\s+/)
)

/** Whether release 0.1.0 can differentiate an operator with these attributes. */
function isReleased({ op, inputs, attributes }: GraphNode): boolean {
  if (op === 'ScatterElements') return [undefined, 'none', 'add'].includes(attributes['reduction'] as string | undefined)
  if (op === 'Einsum') return inputs.length <= 2 && !/([a-z])[a-z]*\1/i.test(String(attributes['equation']))
  return RELEASED_OPERATORS.has(op) && !['batch_dims', 'antialias', 'exclude_outside'].some(name => attributes[name])
}

/** Returns whether the job of a model that was read from `path` needs {@link READER_MARKER}. */
export async function needsNewerReader(path: string, { graph, differs }: ReadModel, options: CollectOptions): Promise<boolean> {
  const { resume, freeze = [], patterns = [], signal } = options
  if (!differs) return !graph.nodes.every(isReleased)
  const saved = resume === undefined ? undefined : await savedNames(resume)
  const namesOf = ({ parameters, states }: Graph) => new Set([...parameters.keys(), ...states.keys()])
  const now = namesOf(graph)
  const selectable = [...graph.parameters.keys(), ...(graph.frozen ?? [])]
  const unmatched = patterns.map(nameMatcher).filter(pattern => !selectable.some(name => pattern.test(name)))
  if (saved === undefined && unmatched.length === 0) return true
  const before = namesOf((await readOnnxFile(path, { signal, verbatim: true })).graph)
  if (unmatched.some(pattern => [...before].some(name => pattern.test(name)))) return false
  if (saved === undefined) return true
  const frozen = freeze.map(nameMatcher)
  const missing = [...now].some(name => !saved.includes(name) && !frozen.some(pattern => pattern.test(name)))
  const fromRelease = saved.every(name => before.has(name)) && (missing || saved.some(name => !now.has(name)))
  return !fromRelease
}

/** Returns the names of the parameters and running statistics in a checkpoint. */
async function savedNames(resume: string): Promise<string[] | undefined> {
  try {
    const { tensors } = await readSafetensors(join(resume, 'state.safetensors'))
    return [...tensors.keys()].filter(name => !name.startsWith('@'))
  } catch (error) {
    // The check of the checkpoint reports what is wrong with it.
    if (error instanceof GradmeshError) return undefined
    throw error
  }
}
