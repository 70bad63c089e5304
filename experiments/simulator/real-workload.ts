import { InvalidParametersError } from '../../common/index.ts'
import { type Dataset, openDataset } from '../../datasets/index.ts'
import { buildNamedModel } from '../../models/index.ts'
import type { Batch, EngineDefinition, OptimizerSpec } from '../../training/index.ts'
import { builtFor } from '../../training/model/inputs.ts'
import { evaluateModel, initializeParameters, OptimizerStep, onnxEngine, TAIL } from '../../training/simulation.ts'
import { type Arenas, matricesOf } from '../../training/strategies/index.ts'
import type { SampleSlice, TrainerWork, Workload } from './workload.ts'

/** The batch size for evaluation. */
const EVALUATION_BATCH = 256

export interface RealWorkloadInit {
  /** A model in the syntax of `mesh train --model`. */
  model: string
  /** The engine that runs `model`. @default the ONNX engine */
  engine?: EngineDefinition
  /** A dataset in the syntax of `mesh train --data`. */
  data: string
  /** The dataset of `data`, if the caller has already opened it. */
  dataset?: Dataset
  /** The seed for the initial weights and the sample order. */
  seed: string | number
  optimizer: OptimizerSpec
  lr: number
  /** Test samples per evaluation. @default all */
  testSamples?: number
  signal?: AbortSignal
}

/**
 * Checks that simulated trainers support a zoo model and its data.
 *
 * @param model - a model in the syntax of `mesh train --model`
 * @throws InvalidParametersError, MalformedError
 */
export function simulatedModel(model: string, dataset: Dataset): void {
  buildNamedModel(model, builtFor(dataset))
  if (dataset.targets || dataset.test.count === 0) {
    const problem = dataset.targets ? 'has regression targets' : 'has no test split'
    throw new InvalidParametersError(`${dataset.uri} ${problem}, but simulated runs measure a test accuracy; choose other data`)
  }
}

/**
 * Creates a workload with real gradients. All simulated trainers share one engine: a trainer's parameters are copied into the engine's
 * arenas before each computation, and the gradients are copied back. Dropout and running statistics behave as on real trainers.
 *
 * @throws InvalidParametersError, MalformedError if the model or dataset cannot be loaded
 */
export async function realWorkload(init: RealWorkloadInit): Promise<Workload> {
  const { model, seed, optimizer, signal } = init
  const dataset = init.dataset ?? (await openDataset(init.data, { signal }))
  if (init.engine === undefined) simulatedModel(model, dataset)
  const context = { spec: { model, seed, optimizer }, data: dataset, folder: '.', provider: 'cpu', threads: 1, signal }
  const engine = await (init.engine ?? onnxEngine).open({ ...context, mode: 'simulate' })
  const size = engine.layout.total + engine.statistics.total
  const step = new OptimizerStep(engine, init)
  let order: { epoch: number; ids: Uint32Array } | undefined
  const read = async ({ epoch, start, end }: SampleSlice): Promise<Batch> => {
    if (order?.epoch !== epoch) order = { epoch, ids: dataset.train.order(seed, epoch) }
    return { ...(await dataset.train.load(order.ids.subarray(start, end), { training: { seed, epoch }, signal })), epoch }
  }
  const first = new Float32Array(size)
  initializeParameters(engine, seed, first)
  const allocate = (): Arenas => ({
    parameters: first.slice(),
    gradients: new Float32Array(size + TAIL),
    optimizer: new Float32Array(step.optimizer.stateFloats),
    ...{ outgoing: new Float32Array(0), landing: new Float32Array(0), state: new Float32Array(0) }
  })
  const shared = allocate()
  await engine.start(shared)

  const workload = {
    size,
    statistics: engine.statistics.total,
    tail: TAIL,
    optimizer: step.optimizer.stateFloats,
    matrices: matricesOf(engine.layout.parameters),
    tensors: engine.layout.parameters,
    samples: dataset.train.count,
    engineMs: 0,
    open(): TrainerWork {
      const arenas = allocate()
      return {
        arenas,
        resize(sizes) {
          for (const name of ['outgoing', 'landing', 'state'] as const) {
            if (arenas[name].length !== sizes[name]) arenas[name] = new Float32Array(sizes[name])
          }
        },
        async gradients(slice, ownRules) {
          if (slice.start === slice.end) return void arenas.gradients.fill(0)
          const batch = await read(slice)
          shared.parameters.set(arenas.parameters)
          const { denominator, computeMs } = await engine.forwardBackward(batch)
          workload.engineMs += computeMs
          arenas.gradients.set(shared.gradients)
          if (ownRules) step.adjustGradients(arenas.parameters, arenas.gradients, denominator)
        },
        rate: applied => step.rate(applied),
        apply: (applied, scale) => step.apply(arenas, applied, scale),
        stepStatistics: () => ({ lossSum: arenas.gradients[size]!, denominator: arenas.gradients[size + 1]! })
      }
    },
    async evaluate(parameters: Float32Array) {
      const start = performance.now()
      const options = { batchSize: EVALUATION_BATCH, samples: init.testSamples, signal }
      const { loss, accuracy = 0 } = await evaluateModel({ engine, dataset }, parameters, options)
      workload.engineMs += performance.now() - start
      return { loss, accuracy }
    },
    close: async () => await engine.close()
  }
  return workload
}
