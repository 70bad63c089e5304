import type { GraphNode } from '../graph/types.ts'
import { activations } from './activations.ts'
import { convolution } from './convolution.ts'
import { decomposed } from './decompose.ts'
import { elementwise } from './elementwise.ts'
import { linear } from './linear.ts'
import { matrices } from './matrices.ts'
import { movement } from './movement.ts'
import { normalization } from './normalization.ts'
import { normDecompositions, norms } from './norms.ts'
import { pooling } from './pooling.ts'
import { rearranging } from './rearrange.ts'
import { reduction } from './reduction.ts'
import { resizing } from './resize.ts'
import type { Rule } from './rule.ts'
import { sampling, samplingDecompositions } from './sampling.ts'
import { scattering } from './scatter.ts'
import { signal, signalDecompositions } from './signal.ts'
import { softmax } from './softmax.ts'

const table = new Map<string, Rule>(
  Object.entries({
    ...elementwise,
    ...activations,
    ...linear,
    ...convolution,
    ...pooling,
    ...softmax,
    ...reduction,
    ...movement,
    ...scattering,
    ...normalization,
    ...resizing,
    ...matrices,
    ...norms,
    ...rearranging,
    ...sampling,
    ...signal
  })
)
for (const [op, decomposition] of Object.entries({ ...normDecompositions, ...samplingDecompositions, ...signalDecompositions })) {
  table.set(
    op,
    decomposed(decomposition, part => table.get(part))
  )
}

/** Returns the gradient rule for a node's operator, if there is one. */
export function ruleOf(node: GraphNode): Rule | undefined {
  return node.domain === '' || node.domain === 'ai.onnx' ? table.get(node.op) : undefined
}

/** The names of the operators that have a gradient rule. */
export const differentiable: readonly string[] = [...table.keys()].sort()
