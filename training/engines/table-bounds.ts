/**
 * Checks on the host the ids that a model looks up in a table. ONNX Runtime rejects one that is out of range only on a CPU. On a GPU it
 * reads zeros or another row, so that the job would train on wrong data without an error.
 */
import { InvalidParametersError } from '../../common/index.ts'
import type { Tensor } from '../../datasets/index.ts'
import type { Graph } from '../../models/index.ts'
import { outOfRangeMessage } from './engine-error.ts'

/** Operators whose result has all values of their first input, and no others. */
const REARRANGING = ['Identity', 'Reshape', 'Flatten', 'Squeeze', 'Unsqueeze', 'Transpose']

/** A `Gather` node whose indices are the values of one of the model's inputs. */
interface Lookup {
  input: string
  node: string
  entries: number
}

const lookups = new WeakMap<Graph, Lookup[]>()

/**
 * @param feeds - the data of a batch by the names of the graph's inputs
 * @param batch - describes the batch for the user, such as "a training batch of 32 samples"
 * @throws InvalidParametersError if one of them has an id beyond a table that it indexes
 */
export function checkTableBounds(graph: Graph, feeds: Record<string, Tensor>, batch: string): void {
  if (!lookups.has(graph)) lookups.set(graph, lookupsOf(graph))
  for (const { input, node, entries } of lookups.get(graph)!) {
    // An input for the labels is not checked, because a loss may ignore those that are out of range.
    const data = feeds[input]?.data ?? []
    for (let i = 0; i < data.length; i++) {
      // A negative index counts from the end.
      const id = Math.trunc(data[i])
      if (id >= -entries && id < entries) continue
      throw new InvalidParametersError(`the model cannot process ${batch}: in Gather node '${node}', ${outOfRangeMessage(id, entries)}`)
    }
  }
}

function lookupsOf({ inputs, nodes, types }: Graph): Lookup[] {
  const sources = new Map(inputs.map(input => [input, input]))
  const found: Lookup[] = []
  for (const { op, name, inputs, outputs, attributes } of nodes) {
    const keepsIds = REARRANGING.includes(op) || (op === 'Cast' && /^int(32|64)$/.test(types.get(outputs[0])?.type ?? ''))
    if (keepsIds && sources.has(inputs[0])) sources.set(outputs[0], sources.get(inputs[0])!)
    if (op !== 'Gather') continue
    const [input, entries] = [sources.get(inputs[1]), types.get(inputs[0])?.shape.at(Number(attributes['axis'] ?? 0))]
    if (input !== undefined && typeof entries === 'number') found.push({ input, node: name, entries })
  }
  return found
}
