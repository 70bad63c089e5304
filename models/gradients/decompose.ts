import { type Rule, RuleContext } from './rule.ts'

/**
 * Computes a node's first output from simpler operators.
 *
 * @param inputs - stand-ins for the node's inputs; a gradient reaches an input only through its stand-in, and not through `c.x(i)`
 */
export type Decomposition = (c: RuleContext, inputs: string[]) => string

/**
 * Creates a rule that backpropagates through a decomposition. The forward pass still runs ONNX Runtime's own kernel, and the backward pass
 * recomputes only those parts of the decomposition that the gradients read.
 *
 * @param ruleFor - returns the rule of an operator that the decomposition uses
 */
export function decomposed(decomposition: Decomposition, ruleFor: (op: string) => Rule | undefined): Rule {
  return c => {
    const { e } = c
    // The stand-ins have new names, so the emitter cannot reuse an earlier node for any value that depends on them.
    const inputs = c.node.inputs.map((x, i) => (c.wants(i) ? e.op('Identity', [x], {}, e.fresh('Input')) : x))
    const first = e.graph.nodes.length
    const gradients = new Map([[decomposition(c, inputs), c.g]])
    const nodes = e.graph.nodes.slice(first)
    const wanted = new Set(inputs.filter((_, i) => c.wants(i)))
    for (const node of nodes) {
      if (!node.inputs.some(x => wanted.has(x))) continue
      for (const y of node.outputs) if (e.type(y).type.startsWith('float')) wanted.add(y)
    }
    for (const node of nodes.reverse()) {
      const given = node.outputs.map(y => (wanted.has(y) ? gradients.get(y) : undefined))
      if (given.every(g => g === undefined)) continue
      const rule = ruleFor(node.op) ?? c.refuse(`${node.op} has no gradient rule`)
      for (const [i, g] of rule(new RuleContext(node, e, given, wanted, why => c.refuse(why))).entries()) {
        if (g === undefined) continue
        const earlier = gradients.get(node.inputs[i])
        gradients.set(node.inputs[i], earlier === undefined ? g : e.op('Add', [earlier, g]))
      }
    }
    return inputs.map((x, i) => (c.wants(i) ? gradients.get(x) : undefined))
  }
}

/** Returns the sizes of the first input after its batch and channels, which must be fixed. */
export function imageSize(c: RuleContext): number[] {
  const size = c.shape().slice(2)
  return size.every(d => typeof d === 'number') ? size : c.refuse('it needs an input of known size')
}

/** Emits 0, 1, … up to but excluding `count`, as an int64 vector. `count` is a number or the name of a scalar. */
export function iota({ e }: RuleContext, count: number | string): string {
  return e.op('Range', [e.int(0), typeof count === 'number' ? e.int(count) : count, e.int(1)])
}

/** Inserts dimensions of size 1 around a vector, so that it lies along `axis` of a tensor with `rank` dimensions. */
export function along({ e }: RuleContext, vector: string, axis: number, rank: number): string {
  const others = Array.from({ length: rank }, (_, i) => i).filter(i => i !== axis)
  return others.length === 0 ? vector : e.op('Unsqueeze', [vector, e.ints(others)])
}

/** Emits the size of dimension `axis` of `name` as an int64 scalar. */
export function dimension({ e }: RuleContext, name: string, axis: number): string {
  const size = e.shape(name)[axis]
  return typeof size === 'number' ? e.int(size) : e.op('Gather', [e.op('Shape', [name]), e.int(axis)])
}
