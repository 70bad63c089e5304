/**
 * Reverse-mode automatic differentiation of graphs. Each file has the gradient rules of one family of operators, table.ts collects them,
 * and backward.ts applies them.
 *
 * On a CPU, convolutions that are not fused use a blocked layout, and consecutive large fully connected layers use [features, batch]. Each
 * gradient is computed as early as possible, to save memory. The graph for a GPU has fewer kernels and writes fewer bytes:
 *
 * - With CUDA, the weight gradient of a convolution is one convolution in which samples and channels swap roles. Grouped convolutions,
 *   inputs of varying size and WebGPU use one matrix product per kernel position.
 * - Both passes of batch normalization share the normalized input, and GELU keeps only its input.
 * - The mask of dropout is the product of a hash per row and a hash per column, so the graph has no constant per element.
 * - With mixed precision, a product stays in 16 bits through ReLU, GELU, dropout, sums, and the mask and softmax of attention. In float16
 *   it also does through max pooling and batch normalization, whose variance is summed in float32.
 *
 * @see Griewank & Walther 2008, Evaluating Derivatives, chapter 3
 */
export { backward } from './backward.ts'
export type { Rule } from './rule.ts'
export { differentiable, ruleOf } from './table.ts'
