/** The operators that `--precision` runs in 16 bits, and the forms into which ONNX Runtime fuses them. */
const PRODUCT = /MatMul|Gemm|Conv|Einsum/
const FLOAT_TYPES = ['float', 'float16', 'bfloat16']

/** Where and in which type the operators of a training step ran. */
export interface Placement {
  /** The number of nodes that ran on the CPU, by operator. Arithmetic on shapes is left out, because it belongs there. */
  fallbacks: Record<string, number>
  /** The number of matrix products and convolutions, and how many of them ran on the GPU in 16 bits. */
  products: number
  halfProducts: number
}

/** An event in a profile of ONNX Runtime. Each tensor is an object such as `{ float: [2, 3] }`. */
export interface ProfileEvent {
  args?: { op_name?: string; provider?: string } & Partial<Record<'input_type_shape' | 'output_type_shape', Record<string, number[]>[]>>
}

/** A tensor of integers with more elements than this holds data, not a shape. */
const MAX_SHAPE_ELEMENTS = 16
/** Every GPU has these operators. On the CPU they only prepare a few factors that follow from the batch size, for batch normalization. */
const FACTOR_OPERATORS = ['Mul', 'Cast', 'Concat']
const MAX_FACTORS = 32

/** Summarizes the profile of one training step. */
export function placementOf(events: ProfileEvent[]): Placement {
  const placement: Placement = { fallbacks: {}, products: 0, halfProducts: 0 }
  for (const { args = {} } of events) {
    const { op_name: op, provider, input_type_shape: inputs = [], output_type_shape: outputs = [] } = args
    if (op === undefined || provider === undefined) continue
    const onCpu = provider === 'CPUExecutionProvider'
    if (PRODUCT.test(op)) {
      placement.products++
      if (!onCpu && inputs.some(input => 'float16' in input || 'bfloat16' in input)) placement.halfProducts++
    }
    const maxFloats = FACTOR_OPERATORS.includes(op) ? MAX_FACTORS : 1
    const holdsData = ([type, shape]: [string, number[]]) =>
      shape.reduce((a, b) => a * b, 1) > (FLOAT_TYPES.includes(type) ? maxFloats : MAX_SHAPE_ELEMENTS)
    const tensors = op === 'Shape' || op === 'Size' ? [] : [...inputs, ...outputs]
    if (onCpu && tensors.flatMap(tensor => Object.entries(tensor)).some(holdsData))
      placement.fallbacks[op] = (placement.fallbacks[op] ?? 0) + 1
  }
  return placement
}
