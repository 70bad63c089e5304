/**
 * @packageDocumentation
 *
 * A node: a member of the mesh with an actor runtime, which runs the training, inference and serving kinds of jobs on its devices.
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

export type { ActorType } from '../actors/index.ts'
export { type SpecContext, TRAINING_ACTOR } from './actor-jobs/training-actor.ts'
export { startEmbedded, startNode } from './start.ts'
