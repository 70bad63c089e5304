/** Tiny models and data sets that make a run fail in known ways. */
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { Emitter } from '../../../models/graph/emitter.ts'
import { createGraph } from '../../../models/graph/types.ts'
import { exportModel, parameterLayout } from '../../../models/index.ts'
import { npy } from '../../datasets/fixtures.ts'

/** Writes an ONNX file with one input `x` and one parameter `w`, which starts as zeros. */
function writeModel(path: string, input: 'float32' | 'int64', sample: number[], weights: number[], build: (e: Emitter) => string): string {
  const graph = createGraph('faulty')
  graph.inputs.push('x')
  graph.types.set('x', { type: input, shape: ['N', ...sample] })
  graph.parameters.set('w', { name: 'w', shape: weights, lrMult: 1, decayMult: 1, filler: { type: 'constant', value: 0 } })
  graph.types.set('w', { type: 'float32', shape: weights })
  graph.outputs = [build(new Emitter(graph))]
  const layout = parameterLayout(graph)
  writeFileSync(path, exportModel(graph, layout, new Float32Array(layout.total)))
  return path
}

/** An input for which {@link lineModel} returns NaN. The loader would refuse a NaN in the data itself. */
export const NAN_INPUT = -3

/** The model y = x·w. On {@link lineData} with the `mse` loss and plain SGD, it diverges if the learning rate is above 1. */
export function lineModel(folder: string): string {
  return writeModel(join(folder, 'line.onnx'), 'float32', [1], [1, 1], e => {
    const root = e.op('Sqrt', [e.op('Add', ['x', e.constant({ type: 'float32', shape: [], data: Float32Array.of(2) })])])
    return e.op('MatMul', [e.op('Add', ['x', e.op('Sub', [root, root])]), 'w'])
  })
}

/** The same model, but it only accepts batches whose size is a multiple of `multiple`. */
export function fixedBatchModel(folder: string, multiple: number): string {
  return writeModel(join(folder, 'fixed.onnx'), 'float32', [1], [1, 1], e => {
    const shape = (...dims: number[]) => e.constant({ type: 'int64', shape: [dims.length], data: BigInt64Array.from(dims, BigInt) })
    const grouped = e.op('Relu', [e.op('Reshape', ['x', shape(multiple, -1)])])
    return e.op('MatMul', [e.op('Add', ['x', e.op('Reshape', [grouped, e.op('Shape', ['x'])])]), 'w'])
  })
}

/** A classifier that looks one token up in a table of 10 rows. */
export function tableModel(folder: string): string {
  return writeModel(join(folder, 'table.onnx'), 'int64', [1], [10, 2], e => e.op('Flatten', [e.op('Gather', ['w', 'x'])]))
}

export interface DataOptions {
  train: number
  test: number
  /** Replaces the input of one sample. */
  bad?: { split: 'train' | 'test'; id: number; value: number }
}

/** Samples of y = 2x with x = ±1. Returns the URI of the data. */
export function lineData(folder: string, options: DataOptions): string {
  const x = (id: number) => (id % 2 === 0 ? 1 : -1)
  return writeData(folder, options, x, count =>
    npy(
      [count, 1],
      Float32Array.from({ length: count }, (_, id) => 2 * x(id))
    )
  )
}

/** Tokens below 10, whose class is their parity. Returns the URI of the data. */
export function tokenData(folder: string, options: DataOptions): string {
  return writeData(
    folder,
    options,
    id => id % 10,
    count =>
      npy(
        [count],
        Int32Array.from({ length: count }, (_, id) => id % 2)
      )
  )
}

function writeData(folder: string, options: DataOptions, input: (id: number) => number, labels: (count: number) => Buffer): string {
  const path = join(folder, 'data')
  mkdirSync(path, { recursive: true })
  for (const split of ['train', 'test'] as const) {
    const count = options[split]
    const inputs = Float32Array.from({ length: count }, (_, id) => input(id))
    if (options.bad?.split === split) inputs[options.bad.id] = options.bad.value
    writeFileSync(join(path, `x_${split}.npy`), npy([count, 1], inputs))
    writeFileSync(join(path, `y_${split}.npy`), labels(count))
  }
  return `npy:${path}`
}
