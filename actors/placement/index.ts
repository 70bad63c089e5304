/**
 * @packageDocumentation
 *
 * Decides which node hosts an actor, and tracks the devices and memory that each node has leased.
 *
 * @example
 * const places = new Places({ mesh, kind, ownerOf, partitionOf })
 * places.where(address('counter', 'a'), kind, 0) // a peer id
 */

export { DRAINING } from '../../common/index.ts'
export { type Lease, LeaseTable, type LeaseTableInit } from './lease-table.ts'
export { meets } from './placement.ts'
export { Places } from './places.ts'
