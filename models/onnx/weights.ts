import type { Graph, GraphNode, Parameter, Tensor } from '../graph/types.ts'
import type { ModuleTensors } from './torch.ts'

/** The inputs that hold settings or statistics rather than weights. An initializer in such a position is never trained. */
const settings: Record<string, number[]> = {
  BatchNormalization: [3, 4],
  Clip: [1, 2],
  Dropout: [1, 2],
  Pad: [2],
  Resize: [1, 2],
  Range: [0, 1, 2],
  OneHot: [2],
  QuantizeLinear: [1],
  DequantizeLinear: [1],
  QLinearConv: [1, 4, 6],
  QLinearMatMul: [1, 4, 6],
  SoftmaxCrossEntropyLoss: [2],
  NegativeLogLikelihoodLoss: [2]
}

/** Operators that are layers. All their inputs after the first are weights. */
const layers = new Set([
  'Conv',
  'ConvTranspose',
  'Gemm',
  'MatMul',
  'LSTM',
  'GRU',
  'LayerNormalization',
  'GroupNormalization',
  'InstanceNormalization',
  'PRelu',
  'RNN'
])

/** Whether an input of a node is the weight or the bias of a layer. */
export function isLayerWeight(node: GraphNode, input: number): boolean {
  return input > 0 && node.domain === '' && layers.has(node.op)
}

/** Whether an input of a node is a setting or statistic rather than a weight. */
export function isSetting(node: GraphNode, input: number): boolean {
  return node.domain === '' && Object.hasOwn(settings, node.op) && settings[node.op].includes(input)
}

/**
 * Converts the float initializers that are weights into parameters, and running statistics into states.
 *
 * @param from.module - the file's metadata about the original PyTorch module. Without it, all float initializers are weights. With it,
 * buffers are excluded. A constant-folded value (a transposed weight, but also the √2 of a GELU) is then a weight only if it was computed
 * from a parameter or, if the file does not record that, if a layer uses it as a weight.
 * @param from.producer - the name of the exporter. In files from tf2onnx, only the rank distinguishes scalar constants from weights.
 * @param from.known - whether an initializer is a weight, where that is already decided
 */
export function takeParameters(
  graph: Graph,
  initializers: ReadonlyMap<string, Tensor>,
  { module, producer, known }: { module: ModuleTensors | undefined; producer: string; known: ReadonlyMap<string, boolean> }
): void {
  const setting = new Set<string>()
  const read = new Set<string>()
  const ofLayer = new Set<string>()
  for (const node of graph.nodes) {
    node.inputs.forEach((input, i) => {
      read.add(input)
      if (isSetting(node, i)) setting.add(input)
      if (isLayerWeight(node, i)) ofLayer.add(input)
    })
  }
  for (const node of graph.nodes) {
    if (node.domain !== '' || node.op !== 'BatchNormalization') continue
    for (const name of node.inputs.slice(3, 5)) {
      const tensor = initializers.get(name)
      if (tensor?.type !== 'float32') continue
      graph.states.set(name, given(name, tensor))
      graph.constants.delete(name)
    }
  }
  const isWeight = (name: string, { shape }: Tensor) => {
    if (known.has(name)) return known.get(name)
    if (producer === 'tf2onnx' && shape.length === 0) return false
    if (module === undefined || module.parameters.has(name)) return true
    const origins = module.origins.get(name)
    return !module.others.has(name) && (origins === undefined ? ofLayer.has(name) : origins.size > 0)
  }
  for (const [name, tensor] of initializers) {
    if (tensor.type !== 'float32' || setting.has(name) || !read.has(name) || !isWeight(name, tensor)) continue
    graph.types.set(name, { type: 'float32', shape: tensor.shape })
    if (graph.frozen?.has(name)) continue
    graph.parameters.set(name, given(name, tensor))
    graph.constants.delete(name)
  }
}

function given(name: string, tensor: Tensor): Parameter {
  return { name, shape: tensor.shape, lrMult: 1, decayMult: 1, filler: { type: 'given', values: tensor.data as Float32Array } }
}
