/**
 * @packageDocumentation
 *
 * Implements fenced actors. Consensus among an actor's voters decides which node may write its state, and the voters replicate that state.
 *
 * @example
 * const durable = fenced.durable(address('counter', 'a'), kind)
 * const state = await durable.open()
 * await durable.commit(patch)
 */
export type { DeferredFlushInit } from './deferred-flush.ts'
export { checkName, type RecoverOptions, type Recovery } from './epochs.ts'
export { Fenced } from './fenced.ts'
export { quorum } from './owner-core.ts'
export { REPLICAS } from './ownership.ts'
export { actorOf, isPartition, partitionOf } from './partitions/partition-core.ts'
export { laterThan, type Position } from './replica-core.ts'
