// What every system trains, and the one evaluator that scores the parameters of all of them.

import { openDataset } from '../../datasets/index.ts'
import { buildModel, trainingGraph } from '../../models/index.ts'
import { InferenceSession, Tensor } from '../../training/platform/onnx-runtime.ts'

/** The batch size of each worker. */
export const BATCH = 64
export const RATE = 0.02
/** Both sides use Nesterov's momentum, because DL4J has no other. */
export const MOMENTUM = 0.9
/** What "several" means. Each worker has one thread. */
export const WORKERS = 2
export const CLASSES = 10
const TEST_BATCH = 250

/** The length and the seed of a run. */
export interface Plan {
  seed: number
  samples: number
  /** The number of samples between two snapshots. */
  interval: number
}

/** The parameters at one moment of a run. */
export interface Snapshot {
  /** The time at which the benchmark heard of it, in ms since the first step began. */
  time: number
  samples: number
  parameters: Float32Array
}

export interface Run {
  /** The time from starting the first process to the beginning of the first step. */
  startupMs: number
  snapshots: Snapshot[]
}

export const dataset = await openDataset('fashion-mnist')
const graph = trainingGraph(buildModel('lenet', { shape: [1, 28, 28], classes: CLASSES }))
export const { layout } = graph

/** Returns the mean loss and the accuracy of parameters on the first `count` test images, computed on all cores. */
export async function evaluate(parameters: Float32Array, count: number): Promise<{ loss: number; accuracy: number }> {
  const session = await InferenceSession.create(graph.evaluate)
  try {
    const weights = layout.parameters.map(({ name, shape, offset, size }) => [
      name,
      new Tensor(parameters.slice(offset, offset + size), shape)
    ])
    const sums = { loss: 0, correct: 0 }
    for (let first = 0; first < count; first += TEST_BATCH) {
      const ids = Uint32Array.from({ length: Math.min(TEST_BATCH, count - first) }, (_, i) => first + i)
      const { images, labels } = await load('test', ids)
      const outputs = await session.run({
        ...Object.fromEntries(weights),
        [graph.inputs.data.name]: new Tensor(images, [ids.length, 1, 28, 28]),
        [graph.inputs.labels.name]: new Tensor(labels, [ids.length])
      })
      sums.loss += Number(outputs[graph.outputs.lossSum]!.data[0])
      sums.correct += Number(outputs[graph.outputs.correct]!.data[0])
    }
    return { loss: sums.loss / count, accuracy: sums.correct / count }
  } finally {
    await session.release()
  }
}

/** Returns samples as gradmesh's trainers see them. */
export async function load(split: 'train' | 'test', ids: Uint32Array): Promise<{ images: Float32Array; labels: Int32Array }> {
  const { inputs, labels } = await dataset[split].load(ids)
  return { images: Object.values(inputs)[0]!.data as Float32Array, labels: labels.data as Int32Array }
}
