import type { Graph } from './types.ts'

/** The operators that ONNX Runtime 1.30 implements only up to operator set 21. Set 22 merely allows bfloat16 for them. */
const MISSING_IN_22 = new Set([
  ...['GlobalLpPool', 'MaxRoiPool', 'RoiAlign'],
  ...['Bernoulli', 'Multinomial', 'RandomNormal', 'RandomNormalLike', 'RandomUniform', 'RandomUniformLike']
])

/** Returns the operator set to declare in a graph's file, so that ONNX Runtime finds a kernel for every node. */
export function declaredOpset({ opset, nodes }: Graph): number {
  return opset === 22 && nodes.some(node => node.domain === '' && MISSING_IN_22.has(node.op)) ? 21 : opset
}
