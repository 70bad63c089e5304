import { InvalidParametersError } from '../common/index.ts'
import { integers, type Scaling } from './byte-input.ts'
import { isStatic } from './graph/dims.ts'
import { Emitter } from './graph/emitter.ts'
import { sizeOf } from './graph/tensors.ts'
import { copyGraph, type Graph } from './graph/types.ts'
import { SAMPLES } from './lowering/types.ts'
import { typeNumbers } from './onnx/constants.ts'

const JOINED = 'inputs/joined'

/**
 * Returns the names of the inputs that take data.
 *
 * @param labelled - whether the model computes its own loss, so that the last of several inputs takes the labels
 */
export function dataInputs(graph: Graph, labelled: boolean): string[] {
  const inputs = graph.inputs.filter(name => name !== SAMPLES)
  return labelled && inputs.length > 1 ? inputs.slice(0, -1) : inputs
}

/**
 * Merges a model's data inputs into a single input. Each sample becomes one row that concatenates the values of all inputs, in the order of
 * the model file. A graph with one data input is returned unchanged.
 *
 * @param labelled - see {@link dataInputs}
 * @param scaling - set if the data is scaled bytes, which an integer input cannot represent
 * @throws InvalidParametersError if the per-sample shape of an input is not fixed
 */
export function joinInputs(original: Graph, labelled = false, scaling?: Scaling): Graph {
  const data = dataInputs(original, labelled)
  if (data.length < 2) return original
  const graph = copyGraph(original)
  const [batch] = graph.types.get(data[0])!.shape
  const parts = data.map(name => {
    const { type, shape } = graph.types.get(name)!
    const sampleShape = shape.slice(1)
    if (scaling !== undefined && integers.has(type)) {
      throw new InvalidParametersError(
        `input '${name}' takes ${type}, but the data consists of scaled images; export the model with float32 inputs`
      )
    }
    if (shape[0] === batch && isStatic(sampleShape)) return { name, type, sampleShape }
    throw new InvalidParametersError(
      `input '${name}' has the shape [${shape.join(', ')}]: ` +
        `in a model with several inputs, each must begin with the batch (${batch}) and have fixed sizes otherwise`
    )
  })
  const sizes = parts.map(({ sampleShape }) => sizeOf(sampleShape))
  graph.inputs = [JOINED, ...graph.inputs.filter(name => !data.includes(name))]
  graph.types.set(JOINED, { type: 'float32', shape: [batch, sizes.reduce((a, b) => a + b, 0)] })
  const e = new Emitter(graph, `${JOINED}/`)
  e.ahead(graph.nodes[0], () => {
    const pieces = e.ops('Split', [JOINED, e.ints(sizes)], { axis: 1 }, parts.length)
    for (const [i, { name, type, sampleShape }] of parts.entries()) {
      const typed = type === 'float32' ? pieces[i] : e.op('Cast', [pieces[i]], { to: typeNumbers[type] })
      e.op('Reshape', [typed, e.ints([-1, ...sampleShape])], {}, name)
    }
  })
  return graph
}
