import { InvalidParametersError } from '../common/index.ts'
import { convertRunningSums } from './caffe/statistics.ts'
import { mergeAdapters } from './fine-tuning/lora.ts'
import { prune } from './graph/prune.ts'
import { copyGraph, type Graph, type ParameterLayout, type Tensor } from './graph/types.ts'
import { type ExternalDataFile, encodeGraph } from './onnx/encode.ts'
import { initialise, stateLayout } from './parameters.ts'

/**
 * Exports a model as ONNX for inference. The file has the graph's inputs, its outputs except the auxiliary ones, and the parameters as
 * initializers. Adapters are merged into their weights.
 *
 * @param layout - the layout of the trained graph, which may have more parameters than `graph`
 * @param parameters - the flat parameter arena of `layout.total` floats
 * @param metadata - key-value pairs for the file's metadata
 * @param states - the running statistics and their layout; if omitted, the model's initial statistics are used
 * @param aside - where to store the tensors of a large model as external data
 * @returns the bytes of the ONNX file
 */
export function exportModel(
  graph: Graph,
  layout: ParameterLayout,
  parameters: Float32Array,
  metadata: Record<string, string> = {},
  states?: { layout: ParameterLayout; values: Float32Array },
  aside?: ExternalDataFile
): Uint8Array<ArrayBuffer> {
  if (parameters.length < layout.total) {
    throw new InvalidParametersError(`${parameters.length} parameters were given, but the model has ${layout.total}`)
  }
  const values = new Map<string, Tensor>()
  for (const p of layout.parameters) {
    if (!graph.parameters.has(p.name)) continue
    values.set(p.name, { type: 'float32', shape: p.shape, data: parameters.subarray(p.offset, p.offset + p.size) })
  }
  const state = states?.layout ?? stateLayout(graph)
  const statistics = states?.values ?? new Float32Array(state.total)
  if (states === undefined) initialise(state, 0, statistics)
  const finished = copyGraph(graph)
  for (const { name, offset, size } of state.parameters) {
    const own = finished.states.get(name)
    if (own !== undefined)
      finished.states.set(name, { ...own, filler: { type: 'given', values: statistics.subarray(offset, offset + size) } })
  }
  convertRunningSums(finished)
  for (const { name, shape, filler } of finished.states.values())
    if (filler.type === 'given') values.set(name, { type: 'float32', shape, data: filler.values })
  for (const name of graph.frozen ?? []) values.set(name, graph.constants.get(name)!)
  mergeAdapters(finished, values)
  const options = { values, metadata, ...(aside && { aside }) }
  if (graph.auxiliary.size === 0) return encodeGraph(finished, options)
  finished.outputs = graph.outputs.filter(output => !graph.auxiliary.has(output))
  prune(finished)
  const read = new Set(finished.nodes.flatMap(n => n.inputs))
  for (const tensors of [values, finished.parameters, finished.states])
    for (const name of tensors.keys()) if (!read.has(name)) tensors.delete(name)
  return encodeGraph(finished, options)
}
