import { invariant } from '../../common/index.ts'
import { initialise } from '../../models/index.ts'
import { operatorLibrary, sessionsAvailable } from '../../native/index.ts'
import { writeModel } from '../checkpoint/write-model.ts'
import { collectModel } from '../model/check.ts'
import { openModel, sourceOf } from '../model/open.ts'
import { needsHost } from '../optimizers/index.ts'
import { TRAINER_LOOP } from '../spec/loop-owner.ts'
import { channelBlockSize } from './channel-block.ts'
import { defaultBucketCount } from './default-buckets.ts'
import type { Engine, EngineDefinition } from './engine.ts'
import { feedsOf } from './feeds.ts'
import { inMicroBatches } from './fixed-batch.ts'
import { parkInitialWeights } from './initial-weights.ts'
import { checkPrecision } from './numerics.ts'
import { type GraphRunner, openRunner, usesDevice } from './onnx-runner.ts'
import { startThread } from './onnx-thread.ts'

/** The default engine. It turns a zoo model or a model file into a training graph and runs that with ONNX Runtime. */
export const onnxEngine: EngineDefinition = {
  name: 'onnx',
  collect: (spec, name) => collectModel(spec, name),
  async open({ spec, data, folder, mode, provider, threads, buckets, mayChooseBuckets, volatile, localUpdates, profile, log, signal }) {
    // The submitting node checks a job on its CPU, whatever devices will train it.
    const warnings = mode === 'check' ? [] : checkPrecision(spec, provider)
    const block = mode === 'train' ? await channelBlockSize(provider) : 1
    const nativeOperators = () => mode === 'train' && sessionsAvailable() && operatorLibrary() !== undefined
    const cpu = provider === 'cpu' ? { threads, nativeOperators: nativeOperators() } : undefined
    const choseBuckets = mayChooseBuckets === true && usesDevice(provider)
    const stages = choseBuckets ? (floats: number) => defaultBucketCount('onnx', floats) : buckets
    const model = await openModel({ spec, data, block, cpu, portable: provider !== 'cpu', cuda: provider === 'cuda', stages }, folder, {
      signal,
      verify: mode === 'check'
    })
    const { graph, training, snapshot, restore, notes = [], summary = [], fixedBatch } = model
    const { layout, state: statistics } = training
    const weights = mode === 'simulate' ? undefined : await parkInitialWeights(layout, folder)
    // The micro-batches of a model with a fixed batch size are summed on the host.
    const onDevice = mode !== 'simulate' && usesDevice(provider) && fixedBatch === undefined
    const resident = onDevice && (!volatile || localUpdates === true) && !needsHost(spec.optimizer)
    let runner: GraphRunner | undefined
    const started = (): GraphRunner => {
      invariant(runner !== undefined, 'an engine is started before it computes')
      return runner
    }
    const engine: Engine = {
      layout,
      statistics,
      classifies: training.outputs.counts,
      loop: TRAINER_LOOP,
      gradients: {
        buckets: (fixedBatch === undefined && training.stages?.filter(stage => stage.exchange === undefined).map(stage => stage.from)) || [
          0
        ],
        choseBuckets,
        accumulates: onDevice,
        tracksUsage: false,
        sumsLoss: false
      },
      update: {},
      device: {
        // The trainer asks for this before the engine is started.
        resident: resident
          ? {
              update: update => started().resident!.update(update),
              download: arena => started().resident!.download(arena),
              invalidate: arena => started().resident!.invalidate(arena)
            }
          : undefined,
        get exchange() {
          return runner?.deviceExchange
        },
        get copied() {
          return runner?.copied
        }
      },
      state: { frozen: graph.frozen ?? new Set(), snapshot, restore, isResizable: false },
      report: {
        notes,
        summary,
        warnings,
        // A zoo model is built for the shape of the data, so only the indices that it looks up in a table can be wrong.
        skipTrial: sourceOf(spec.model) === undefined && !graph.nodes.some(node => node.op === 'Gather'),
        usesOwnOptimizer: false,
        batchNorm: graph.states.size > 0 ? 'plain' : undefined
      },
      initialize(part, seed, into) {
        if (part === 'layout' && weights !== undefined) weights.initialize(seed, into)
        else initialise(part === 'layout' ? layout : statistics, seed, into)
      },
      async start({ parameters, gradients, optimizer: state }) {
        runner = await (mode === 'simulate' ? openRunner : startThread)({
          ...{ graph: training, provider, threads, volatile, parameters, gradients, profile },
          optimizer: resident ? { spec: spec.optimizer, state } : undefined,
          deterministic: spec.deterministic,
          warn: message => log?.('warn', [message])
        })
      },
      forwardBackward: async (batch, options) => await started().forwardBackward(feedsOf(model, spec.seed, batch), options),
      forward: async (batch, parameters, options) => await started().forward(feedsOf(model, spec.seed, batch), parameters, options),
      export: (into, parameters, metadata) =>
        writeModel(into, [graph, layout, parameters, metadata, { layout: statistics, values: parameters.subarray(layout.total) }]),
      close: async () => void (await Promise.all([runner?.close(), weights?.close()]))
    }
    if (fixedBatch === undefined) return engine
    return Object.assign(engine, inMicroBatches({ ...engine }, fixedBatch))
  }
}
