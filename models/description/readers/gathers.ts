import { Emitter } from '../../graph/emitter.ts'
import { prune } from '../../graph/prune.ts'
import { copyGraph, type Graph } from '../../graph/types.ts'

/**
 * Rewrites a Gather from a Concat to read directly from the input that contains the element. Exporters concatenate the final states of all
 * recurrent layers, and models then select those of one layer.
 */
export function simplifyGathers(graph: Graph): Graph {
  const copy = copyGraph(graph)
  const e = new Emitter(copy, 'picked/')
  const joins = new Map(copy.nodes.filter(n => n.op === 'Concat' && n.domain === '').map(n => [n.outputs[0], n]))
  let changed = false
  for (const node of copy.nodes) {
    const join = joins.get(node.inputs[0])
    if (node.op !== 'Gather' || node.domain !== '' || join === undefined) continue
    const index = e.type(node.inputs[1])
    const rank = e.shape(join.outputs[0]).length
    const [axis, joined] = [node, join].map(n => (Number(n.attributes['axis'] ?? 0) + rank) % rank)
    const sizes = join.inputs.map(name => e.shape(name)[axis])
    const picked = index.shape.length === 0 ? index.content?.[0] : undefined
    if (axis !== joined || typeof picked !== 'number' || !sizes.every(size => typeof size === 'number')) continue
    let at = picked < 0 ? picked + sizes.reduce((a, b) => a + b, 0) : picked
    const part = sizes.findIndex(size => {
      if (at < size) return true
      at -= size
      return false
    })
    if (part < 0) continue
    node.inputs = [join.inputs[part], e.int(at)]
    changed = true
  }
  if (changed) prune(copy)
  return changed ? copy : graph
}
