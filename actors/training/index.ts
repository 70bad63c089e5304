/**
 * @packageDocumentation
 *
 * Distributed training on the mesh. This module contains the actors for jobs and trainers, the exchange strategies, optimizers and
 * checkpoints, and the node that runs them.
 *
 * @example
 * const node = await startEmbedded({ trainers: 2 })
 * const { job } = await node.submit({
 *   model: 'lenet', data: 'digits', strategy: 'allreduce', trainers: 2, epochs: 1, batch: 32, lr: 0.02,
 *   optimizer: { name: 'sgd', momentum: 0.9 }, schedule: { policy: 'fixed' }, seed: 1, onSplit: 'wait', wait: false,
 *   logEvery: 10, scaleLr: false
 * })
 * for await (const event of node.follow(job)) console.log(event)
 * await node.close()
 */

export { version } from '../jobs/version.ts'
export { readSafetensors, writeSafetensors } from './checkpoint/safetensors.ts'
export type * from './engines/engine.ts'
export { type ProbeReply, pinnedTo, type Trial, type TrialResult, tryProvider, tryTraining } from './engines/probe.ts'
export { checkSpec } from './job/records.ts'
export { checkModel, modelData, modelFileName, modelNotes, modelSettings, readNamedWeights, sourceOf } from './model/index.ts'
export { startEmbedded, startNode } from './node/start.ts'
export type { Optimizer } from './optimizers/index.ts'
export * from './service-types.ts'
export { type ExchangeStrategy, strategies, strategyNamed } from './strategies/index.ts'
