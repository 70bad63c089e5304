/**
 * @packageDocumentation
 *
 * Distributed training on the mesh. This module contains the actors for jobs and trainers, the exchange strategies, optimizers and
 * checkpoints.
 *
 * @example
 * const { tensors } = await readSafetensors('runs/lenet/checkpoints/500/state.safetensors')
 * console.log([...tensors.keys()])
 */

export { version } from '../jobs/version.ts'
export { encodeSafetensors, readSafetensors, type TypedTensor, writeSafetensors } from './checkpoint/safetensors.ts'
export type { Codec } from './compression/codecs.ts'
export type * from './engines/engine.ts'
export type { PluginEngine, PluginEngineDefinition } from './engines/plugin.ts'
export { type ProbeReply, pinnedTo, type Trial, type TrialResult, tryProvider, tryTraining } from './engines/probe.ts'
export { describePytorch, type PytorchReport } from './engines/pytorch/gpus.ts'
export { checkStrategy } from './job/checks.ts'
export { checkModel, downloadCaffeFiles, filesOfCaffeModel, modelFileName, readNamedWeights, sourceOf } from './model/index.ts'
export type { Optimizer } from './optimizers/index.ts'
export * from './spec/index.ts'
export type * from './spec/parts.ts'
export { type ExchangeStrategy, strategies, strategyNamed } from './strategies/index.ts'
