/**
 * @packageDocumentation
 *
 * Routes calls, streams and subscriptions to an actor on any node, and decides what happens to them when nodes fail.
 *
 * @example
 * const router = new Router({ mesh, transfers, clock, random, bootId, place, callLocal, isLocal, stale, subscribeLocal })
 * await router.call(address('counter', 'a'), 'add', 2, { deadline: 1000 })
 */
export type { Emitted, Subscription } from './events.ts'
export { type Execution, MAX_DEADLINE_MS, withUsedFraction } from './execution.ts'
export {
  type Callable,
  type CallOptions,
  type CallTarget,
  createHandle,
  DEFAULT_DEADLINE,
  type Handle,
  type HandleOptions,
  type StreamOptions
} from './handle.ts'
export type { IncomingCall, Numbered } from './incoming-call.ts'
export { mapCalls } from './map.ts'
export { MAX_MAP_CONCURRENCY, type MapCalls, type MapOptions, type MapOutcome, type MapProgress } from './map-options.ts'
export { type ListWorkers, MAP_WORKERS, type MapWorker, type WorkerList, type WorkerQuery, withVersionForMaps } from './map-workers.ts'
export { isFromNestedCall } from './nested-calls.ts'
export { Queue } from './queue.ts'
export type { RetryPolicy } from './retries.ts'
export { Router } from './router.ts'
export type { RouterInit } from './router-init.ts'
export { currentTurn, inTurn, MAX_CHAIN, outsideTurns, type TurnScope } from './scope.ts'
export { serveCalls } from './serving.ts'
export { checkTrace, outgoingTrace, type TraceHeaders, traced } from './trace.ts'
export { Watches } from './watches.ts'
export {
  ACTOR_PROTOCOL,
  DOWN,
  Elsewhere,
  ERASE,
  GET_STATE,
  KILL,
  Moved,
  RETRY_TASK,
  REWATCH,
  type ReceivedCall,
  Refused,
  SET_STATE,
  START_TASK,
  STREAM_PROTOCOL,
  WAKE,
  WATCH
} from './wire.ts'
