// A model, batches and optimizers for the tests of device-resident training.

import { initialise, layers, type TrainingGraph, type TrainingOptions, trainingGraph } from '../../../models/index.ts'
import type { GraphBatch } from '../../../training/engines/onnx-runner.ts'
import type { OptimizerSpec } from '../../../training/optimizers/index.ts'

/** A network with running statistics, tensors of odd sizes, and a layer with multipliers of its own. */
export function smallNetwork(options: TrainingOptions = {}): TrainingGraph {
  const graph = layers('small', [2, 6, 6])
    .convolution('conv', { outputs: 3, kernel: 3, bias: false })
    .batchNorm('norm', { activation: 'relu' })
    .innerProduct('hidden', { outputs: 7, weight: { lrMult: 2, decayMult: 0.5 } })
    .innerProduct('scores', { outputs: 5, bias: { decayMult: 0 } })
    .build('logits')
  return trainingGraph(graph, { portable: true, ...options })
}

export function initialValues({ layout, state }: TrainingGraph): Float32Array {
  const values = new Float32Array(layout.total + state.total)
  initialise(layout, 1, values)
  initialise(state, 1, values.subarray(layout.total))
  return values
}

export const batchOf = (count: number): GraphBatch => ({
  count,
  feeds: {
    data: { data: Float32Array.from({ length: 72 * count }, (_, i) => Math.sin(i * i + count)), shape: [count, 2, 6, 6] },
    labels: { data: Int32Array.from({ length: count }, (_, i) => i % 5), shape: [count] }
  }
})

const decay = { weightDecay: 0.1, l1: 0.01 }

/** Every update rule, and every setting that changes its graph. */
export const OPTIMIZERS: OptimizerSpec[] = [
  { name: 'sgd' },
  { name: 'sgd', momentum: 0.9, clipNorm: 0.5, ...decay },
  { name: 'sgd', momentum: 0.9, nesterov: true },
  { name: 'sgd', form: 'caffe', momentum: 0.9, ...decay },
  { name: 'sgd', form: 'caffe', momentum: 0.9, nesterov: true },
  { name: 'adagrad', ...decay },
  { name: 'adadelta', ...decay },
  { name: 'rmsprop' },
  { name: 'rmsprop', momentum: 0.5, ...decay },
  { name: 'adam', form: 'caffe', ...decay },
  { name: 'adamw', weightDecay: 0.1 },
  { name: 'lars', ...decay },
  { name: 'lamb', ...decay },
  { name: 'adam', groups: [{ parameters: 'hidden*', rate: 3, optimizer: { name: 'sgd', momentum: 0.5, weightDecay: 0.1 } }] }
]

/** The largest difference, as a fraction of the largest expected magnitude. It is NaN if a value is. */
export function relativeError(actual: Float32Array, expected: Float32Array): number {
  const largest = (values: Float32Array) => values.reduce((most, value) => Math.max(most, Math.abs(value)), 0)
  return largest(actual.map((value, i) => value - expected[i]!)) / (largest(expected) || 1)
}
