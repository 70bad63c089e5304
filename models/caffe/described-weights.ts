import type { Graph } from '../graph/types.ts'
import { initialise, parameterLayout, stateLayout } from '../parameters.ts'
import type { ConvertedNet } from './convert.ts'
import { writeWeights } from './weights.ts'

/**
 * Writes a `.caffemodel` for the net that {@link toCaffeNet} creates from a description. For example, `norm.weight` in the description's graph
 * becomes the scale of the Caffe layer `norm`, and `norm.mean` goes into the layer `norm.statistics`.
 *
 * @param net - the net in phase TRAIN
 * @param graph - the graph of the description; parameters without loaded values are initialized from `seed`
 * @returns the chunks of the file, in order
 */
export function weightsForDescription(net: ConvertedNet, graph: Graph, seed: number): Uint8Array[] {
  const values = new Map<string, Float32Array>()
  for (const layout of [parameterLayout(graph), stateLayout(graph)]) {
    const arena = new Float32Array(layout.total)
    initialise(layout, seed, arena)
    for (const { name, offset, size } of layout.parameters) values.set(name, arena.subarray(offset, offset + size))
  }
  return writeWeights(graph.name, net, name => {
    const { shape } = net.graph.parameters.get(name) ?? net.graph.states.get(name)!
    // Caffe stores running sums and their total weight. With a weight of 1, the sums equal the statistics.
    if (name.endsWith('.statistics.factor')) return { shape, data: Float32Array.of(1) }
    const own = name.replace(/\.(scale|slope)$/, '.weight').replace(/\.statistics\.(mean|variance)$/, '.$1')
    return { shape, data: values.get(own)! }
  })
}
