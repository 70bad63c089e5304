import { writeSampleSeeds } from '../../actors/training/engines/sample-seeds.ts'
import { labelsFor } from '../../actors/training/model/index.ts'
import * as ort from '../../actors/training/onnx-runtime.ts'
import {
  createGradientRule,
  createOptimizer,
  type OptimizerSpec,
  parseSchedule,
  rateAt,
  type Schedule
} from '../../actors/training/optimizers/index.ts'
import { type ArenaSizes, type Arenas, matricesOf } from '../../actors/training/strategies/index.ts'
import { TAIL } from '../../actors/training/trainer/arenas.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { type Dataset, openDataset, type Split, sampleOrder } from '../../datasets/index.ts'
import { buildNamedModel, initialise, type TrainingGraph, trainingGraph } from '../../models/index.ts'
import type { SampleSlice, Score, TrainerWork, Workload } from './workload.ts'

/** The batch size for evaluation. */
const EVALUATION_BATCH = 256

export interface RealWorkloadInit {
  /** A model in the syntax of `mesh train --model`. */
  model: string
  /** The graph of `model`, if the caller has already built it. */
  training?: TrainingGraph
  /** A dataset in the syntax of `mesh train --data`. */
  data: string
  /** The dataset of `data`, if the caller has already opened it. */
  dataset?: Dataset
  /** The seed for the initial weights and the sample order. */
  seed: string | number
  optimizer: OptimizerSpec
  lr: number
  schedule?: Schedule
  /** Training samples per epoch. @default all */
  samples?: number
  /** Test samples per evaluation. @default all */
  testSamples?: number
  dataRoots?: string[]
  /** The number of intra-op threads. @default 1 */
  threads?: number
  signal?: AbortSignal
}

/**
 * Builds the training graph of a model and checks that simulated trainers support it.
 *
 * @param model - a model in the syntax of `mesh train --model`
 * @throws InvalidParametersError, MalformedError
 */
export function simulatedModel(model: string, dataset: Dataset): TrainingGraph {
  const training = trainingGraph(buildNamedModel(model, { shape: dataset.shape, classes: dataset.classes }))
  const { size } = labelsFor(training.inputs.labels, dataset)
  if (size > 1) {
    throw new InvalidParametersError(
      `${dataset.uri} has ${size} labels a sample, which simulated trainers do not support; choose another dataset or use --real`
    )
  }
  return training
}

/**
 * Creates a workload with real gradients. All simulated trainers share one ONNX Runtime session, which reads and writes each trainer's own
 * arenas in place. Running statistics are laid out as in a real trainer. The session runs on the calling thread, because the simulation
 * has nothing else to do in the meantime.
 *
 * @throws InvalidParametersError, MalformedError if the model or dataset cannot be loaded
 */
export async function realWorkload(init: RealWorkloadInit): Promise<Workload> {
  const { data, dataRoots, signal } = init
  const dataset = init.dataset ?? (await openDataset(data, { dataRoots, signal }))
  const training = init.training ?? simulatedModel(init.model, dataset)
  const { layout, state: statistics, outputs } = training
  const size = layout.total + statistics.total
  const optimizer = createOptimizer(init.optimizer, layout)
  const shape = createGradientRule(init.optimizer, layout)
  const schedule = parseSchedule(init.schedule)
  const samples = Math.min(init.samples ?? dataset.train.count, dataset.train.count)
  const testSamples = Math.min(init.testSamples ?? dataset.test.count, dataset.test.count)
  const options: ort.SessionOptions = {
    executionProviders: ['cpu'],
    intraOpNumThreads: init.threads ?? 1,
    interOpNumThreads: 1,
    executionMode: 'sequential',
    graphOptimizationLevel: 'all',
    extra: { session: { intra_op: { allow_spinning: '0' } } }
  }
  const train = await ort.InferenceSession.create(training.train, options)
  const score = await ort.InferenceSession.create(training.evaluate, options)
  const scalars = [outputs.lossSum, outputs.denominator, outputs.correct].map(name => ({ name, value: new Float32Array(1) }))
  const scalarFetches = Object.fromEntries(scalars.map(({ name, value }) => [name, new ort.Tensor('float32', value, [])]))
  const batches = batchReader(dataset, training.inputs, init.seed)
  const first = new Float32Array(size)
  initialise(layout, init.seed, first)
  initialise(statistics, init.seed, first.subarray(layout.total))
  let order: { epoch: number; ids: Uint32Array } | undefined
  let engineMs = 0

  const idsOf = ({ epoch, start, end }: SampleSlice): Uint32Array => {
    if (order?.epoch !== epoch) order = { epoch, ids: sampleOrder(samples, init.seed, epoch) }
    return order.ids.subarray(start, end)
  }
  const places = [...layout.parameters, ...statistics.parameters.map(p => ({ ...p, offset: layout.total + p.offset }))]
  const tensors = (memory: Float32Array, names: readonly string[]) =>
    Object.fromEntries(places.map((p, i) => [names[i]!, new ort.Tensor('float32', memory.subarray(p.offset, p.offset + p.size), p.shape)]))
  const names = places.map(p => p.name)
  const run = async (session: ort.InferenceSession, feeds: Record<string, ort.Tensor>, fetches: Record<string, ort.Tensor>) => {
    const given = Object.fromEntries(session.inputNames.map(name => [name, feeds[name]!]))
    const start = performance.now()
    await session.run(given, fetches)
    engineMs += performance.now() - start
  }

  return {
    size,
    statistics: statistics.total,
    tail: TAIL,
    optimizer: optimizer.stateFloats,
    matrices: matricesOf(layout.parameters),
    samples,
    get engineMs() {
      return engineMs
    },
    open(): TrainerWork {
      const arenas: Arenas = {
        parameters: first.slice(),
        gradients: new Float32Array(size + TAIL),
        optimizer: new Float32Array(optimizer.stateFloats),
        outgoing: new Float32Array(0),
        landing: new Float32Array(0),
        state: new Float32Array(0)
      }
      const feeds = tensors(arenas.parameters, names)
      const fetches = { ...tensors(arenas.gradients, [...outputs.gradients, ...outputs.states]), ...scalarFetches }
      const stepStatistics = () => ({ lossSum: arenas.gradients[size]!, denominator: arenas.gradients[size + 1]! })
      return {
        arenas,
        resize(sizes: ArenaSizes) {
          for (const name of ['outgoing', 'landing', 'state'] as const) {
            if (arenas[name].length !== sizes[name]) arenas[name] = new Float32Array(sizes[name])
          }
        },
        gradients(slice, ownRules) {
          if (slice.start === slice.end) {
            arenas.gradients.fill(0)
            return undefined
          }
          return run(train, { ...feeds, ...batches(dataset.train, idsOf(slice), slice.epoch) }, fetches).then(() => {
            scalars.forEach(({ value }, i) => {
              arenas.gradients[size + i] = value[0]!
            })
            // Like a real engine, store the weighted change in the running statistics, so that an allreduce yields their mean.
            const { parameters, gradients } = arenas
            const { denominator } = stepStatistics()
            for (let i = layout.total; i < size; i++) gradients[i] = (gradients[i]! - parameters[i]!) * denominator
            if (ownRules) shape(parameters, gradients, denominator)
          })
        },
        rate: applied => rateAt(schedule, init.lr, applied),
        apply(applied, scale) {
          const { denominator } = stepStatistics()
          if (denominator === 0) return
          const rate = rateAt(schedule, init.lr, applied) * scale
          const { parameters, gradients, optimizer: state } = arenas
          if (scale !== 0) optimizer.apply({ parameters, gradients, state, rate, scale: 1 / denominator })
          // Running statistics advance even with a scale of 0, which means that another trainer applies the gradients.
          for (let i = layout.total; i < size; i++) parameters[i]! += gradients[i]! / denominator
        },
        stepStatistics
      }
    },
    async evaluate(parameters): Promise<Score> {
      const feeds = tensors(parameters, names)
      const sums = [0, 0, 0]
      for (let start = 0; start < testSamples; start += EVALUATION_BATCH) {
        init.signal?.throwIfAborted()
        const ids = Uint32Array.from({ length: Math.min(EVALUATION_BATCH, testSamples - start) }, (_, i) => start + i)
        await run(score, { ...feeds, ...batches(dataset.test, ids) }, scalarFetches)
        scalars.forEach(({ value }, i) => {
          sums[i]! += value[0]!
        })
      }
      return { loss: sums[0]! / sums[1]!, accuracy: sums[2]! / testSamples }
    },
    async close() {
      await train.release()
      await score.release()
    }
  }
}

/** Returns a function that reads a batch into tensors. The buffers are reused, so the previous session run must have finished. */
function batchReader(dataset: Dataset, inputs: TrainingGraph['inputs'], seed: string | number) {
  const size = dataset.shape.reduce((a, b) => a * b, 1)
  let data = new Float32Array(0)
  let labels = new Int32Array(0)
  /** @param epoch - the training epoch, or undefined for evaluation */
  return (split: Split, ids: Uint32Array, epoch?: number): Record<string, ort.Tensor> => {
    const count = ids.length
    if (labels.length < count) {
      data = new Float32Array(count * size)
      labels = new Int32Array(count)
    }
    split.read(ids, data, labels)
    const batch = {
      [inputs.data.name]: new ort.Tensor('float32', data.subarray(0, count * size), [count, ...inputs.data.shape]),
      [inputs.labels.name]: new ort.Tensor('int32', labels.subarray(0, count), [count])
    }
    if (inputs.samples !== undefined) {
      const numbers = new Int32Array(count)
      writeSampleSeeds(numbers, seed, epoch, ids)
      batch[inputs.samples.name] = new ort.Tensor('int32', numbers, [count])
    }
    return batch
  }
}
