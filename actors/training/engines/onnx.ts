import { hash32, invariant } from '../../../common/index.ts'
import { initialise } from '../../../models/index.ts'
import { writeModel } from '../checkpoint/write-model.ts'
import { weightsOf } from '../model/check.ts'
import { labelsFor } from '../model/labels.ts'
import { openModel, sourceOf } from '../model/open.ts'
import { channelBlockSize } from './channel-block.ts'
import type { Batch, EngineDefinition } from './engine.ts'
import { type GraphBatch, type GraphRunner, openRunner } from './onnx-runner.ts'
import { startThread } from './onnx-thread.ts'

/** The default engine. It turns a zoo model or a model file into a training graph and runs that with ONNX Runtime. */
export const onnxEngine: EngineDefinition = {
  name: 'onnx',
  collect: async (spec, name) => (await sourceOf(spec.model)?.collect(spec.model, name, weightsOf(spec))) ?? [],
  async open({ spec, data, folder, mode, provider, threads, buckets: stages, volatile, signal }) {
    const block = mode === 'train' ? await channelBlockSize(provider) : 1
    const { graph, training, ...formats } = await openModel({ spec, data, block, portable: provider !== 'cpu', stages }, folder, { signal })
    const { layout, state: statistics, inputs } = training
    const encoder = labelsFor(inputs.labels, data)
    // A sample's seed depends only on the job's seed, the epoch and its id, so it gets the same dropout mask on any trainer.
    const encode = ({ count, ids, epoch, data, labels }: Batch): GraphBatch => ({
      count,
      data,
      labels: encoder(labels),
      samples: inputs.samples && Int32Array.from(ids, id => hash32(`${spec.seed}/${epoch ?? 'test'}/${id}`) >>> 1)
    })
    let runner: GraphRunner | undefined
    const started = (): GraphRunner => {
      invariant(runner !== undefined, 'an engine is started before it computes')
      return runner
    }
    return {
      ...formats,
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
      forwardBackward: (batch, options) => started().forwardBackward(encode(batch), options),
      forward: (batch, parameters) => started().forward(encode(batch), parameters),
      export: (into, parameters, metadata) =>
        writeModel(into, [graph, layout, parameters, metadata, { layout: statistics, values: parameters.subarray(layout.total) }]),
      close: () => runner?.close()
    }
  }
}
