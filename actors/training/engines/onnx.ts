import { invariant } from '../../../common/index.ts'
import { initialise } from '../../../models/index.ts'
import { writeModel } from '../checkpoint/write-model.ts'
import { weightsOf } from '../model/check.ts'
import { openModel, sourceOf } from '../model/open.ts'
import { channelBlockSize } from './channel-block.ts'
import type { EngineDefinition } from './engine.ts'
import { feedsOf } from './feeds.ts'
import { type GraphRunner, openRunner } from './onnx-runner.ts'
import { startThread } from './onnx-thread.ts'

/** The default engine. It turns a zoo model or a model file into a training graph and runs that with ONNX Runtime. */
export const onnxEngine: EngineDefinition = {
  name: 'onnx',
  collect: async (spec, name) => (await sourceOf(spec.model)?.collect(spec.model, name, weightsOf(spec))) ?? [],
  async open({ spec, data, folder, mode, provider, threads, buckets: stages, volatile, signal }) {
    const block = mode === 'train' ? await channelBlockSize(provider) : 1
    const model = await openModel({ spec, data, block, portable: provider !== 'cpu', stages }, folder, { signal })
    const { graph, training, snapshot, restore, notes } = model
    const { layout, state: statistics } = training
    let runner: GraphRunner | undefined
    const started = (): GraphRunner => {
      invariant(runner !== undefined, 'an engine is started before it computes')
      return runner
    }
    return {
      ...{ snapshot, restore, notes },
      layout,
      statistics,
      classifies: training.outputs.counts,
      buckets: training.stages?.map(stage => stage.from),
      frozen: graph.frozen,
      // A zoo model is built for the shape of the data, so only the indices that it looks up in a table can be wrong.
      skipTrial: sourceOf(spec.model) === undefined && !graph.nodes.some(node => node.op === 'Gather'),
      initialize: (part, seed, into) => initialise(part === 'layout' ? layout : statistics, seed, into),
      async start({ parameters, gradients }) {
        runner = await (mode === 'simulate' ? openRunner : startThread)({
          graph: training,
          provider,
          threads,
          volatile,
          parameters,
          gradients
        })
      },
      forwardBackward: async (batch, options) => await started().forwardBackward(feedsOf(model, spec.seed, batch), options),
      forward: async (batch, parameters) => await started().forward(feedsOf(model, spec.seed, batch), parameters),
      export: (into, parameters, metadata) =>
        writeModel(into, [graph, layout, parameters, metadata, { layout: statistics, values: parameters.subarray(layout.total) }]),
      close: () => runner?.close()
    }
  }
}
