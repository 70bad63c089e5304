import { createGraph, type DataType, type Dim, type GraphNode, type Tensor } from '../../models/index.ts'
import { typeNumbers } from '../../models/onnx/format.ts'

/** Begins the name of each value that the preprocessing adds to a model. */
export const PREFIX = 'preprocessing/'

/** Builds the nodes that precede a model. */
export class Front {
  readonly graph = createGraph('preprocessing')
  #values = 0

  /** Declares an input, unless another part of the preprocessing has done so. */
  input(name: string, type: DataType, sample: Dim[]): string {
    if (!this.graph.types.has(name)) this.graph.inputs.push(name)
    this.graph.types.set(name, { type, shape: ['N', ...sample] })
    return name
  }

  op(op: string, inputs: string[], attributes: GraphNode['attributes'] = {}): string {
    const name = `${PREFIX}${op}_${this.#values++}`
    this.graph.nodes.push({ op, domain: '', name, inputs, outputs: [name], attributes })
    return name
  }

  cast(value: string, type: DataType): string {
    return this.op('Cast', [value], { to: typeNumbers[type] })
  }

  ints(...values: number[]): string {
    return this.#constant({ type: 'int64', shape: [values.length], data: BigInt64Array.from(values, BigInt) })
  }

  floats(values: number[], shape = [values.length]): string {
    return this.#constant({ type: 'float32', shape, data: Float32Array.from(values) })
  }

  doubles(values: number[]): string {
    return this.#constant({ type: 'float64', shape: [values.length], data: Float64Array.from(values) })
  }

  #constant(tensor: Tensor): string {
    return this.op('Constant', [], { value: { tensor } })
  }
}
