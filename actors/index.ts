/**
 * @packageDocumentation
 *
 * The actor runtime: definitions, addresses, mailboxes, placement and supervision. An actor runs in the node's process or in its own
 * supervised process, and any node of the mesh can call it by its address.
 *
 * @example
 * const Counter = actor('counter', {
 *   state: z.object({ n: z.number().default(0) }),
 *   calls: { add: ({ state }, by: number) => (state.n += by) }
 * })
 * const runtime = new Runtime({ mesh, logger, store })
 * runtime.register(Counter)
 * console.log(await runtime.at(Counter, 'a').call('add', 2))
 */

export { type HostedActor, host, type RestartPolicy } from './activation/index.ts'
export { type Address, address, formatAddress, parseAddress } from './address.ts'
export type { SetStateOptions, SetStateResult, StoredState } from './administration.ts'
export {
  ACTOR_PROTOCOL,
  type CallOptions,
  type Emitted,
  type Handle,
  type MapCalls,
  type MapOptions,
  type MapOutcome,
  type MapProgress,
  outsideTurns,
  type RetryPolicy,
  type StreamOptions,
  type Subscription,
  type TraceHeaders
} from './calls/index.ts'
export { digestId } from './content.ts'
export * from './definition.ts'
export * from './deploy/index.ts'
export type { DevicePeer, MeshNode, ViewOptions } from './devices/view.ts'
export type { RecoverOptions, Recovery } from './fenced/index.ts'
export {
  type ActorEntry,
  type ActorPage,
  type ActorStorage,
  type ExportedActor,
  entrySchema,
  type ImportOptions,
  type ImportResult,
  type ListOptions
} from './inventory/index.ts'
export type { MapBatch, MapNews, MapRequest, MapSessions } from './map/sessions.ts'
export { DRAINING, type Lease, type LeaseTable } from './placement/index.ts'
export { type ProcessContext, ProcessHost, type SpawnOptions, serve } from './process/index.ts'
export { codeHash, codeToPack, startOf } from './program/program.mjs'
export { type Launch as LaunchPython, pythonFeature } from './python/index.ts'
export { Runtime, type RuntimeInit } from './runtime.ts'
export type { RuntimeMesh } from './runtime-types.ts'
export { gaps } from './sandbox/index.ts'
export type { StandardSchema, StateSpec, VersionedState } from './state/index.ts'
export type { MeshTasks, RetryOptions, TaskOptions, TaskStatus, TaskSummary, Tasks } from './tasks/client.ts'
export { fromAnyHolder, sharedFetch, verified } from './transfer.ts'
export { MAX_VALUE } from './values.ts'
