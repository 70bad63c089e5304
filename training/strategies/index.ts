/**
 * @packageDocumentation
 *
 * Exchange strategies define how the trainers of a job share what they learn. Each is a pure state machine that implements
 * {@link ExchangeStrategy}. Its events are local gradients, completed transfers, messages and membership changes. Its effects are transfers
 * between ranges of arenas, arithmetic on those ranges, and requests to compute and apply gradients. registry.ts lists all strategies.
 *
 * @example
 * import { overChannels, strategyNamed } from './training/strategies/index.ts'
 * import { createRng } from './common/index.ts'
 * const strategy = overChannels(strategyNamed('allreduce'))
 * const state = strategy.create({})
 * const group = { job: 'j', generation: 1, self: 'a', members: [{ trainer: 'a' }], rank: 0, size: 10, tail: 3, optimizer: 0 }
 * const env = { now: 0, random: createRng(1) }
 * console.log(strategy.step(state, { type: 'group', group, step: 0 }, env)) // [{ type: 'compute', generation: 1, step: 1 }]
 * console.log(strategy.step(state, { type: 'gradients', generation: 1, step: 1, samples: 1, rate: 1 }, env)) // apply 1, compute 2
 */

export { defaultSegmentSize } from '../collectives/channels.ts'
export { overChannels } from '../collectives/runner.ts'
export { isPowerSgd } from '../compression/coding.ts'
export * from '../exchange/matrices.ts'
export { checkOptionNames, integerOption, numberOption } from '../exchange/options.ts'
export * from '../exchange/strategy.ts'
export * from './arithmetic.ts'
export * from './registry.ts'
export { withNodeWorkers } from './sync/node-workers.ts'
