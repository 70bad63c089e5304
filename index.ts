/**
 * @packageDocumentation
 *
 * gradmesh: a serverless-style actor runtime on a peer-to-peer mesh, for training neural networks with no driver.
 *
 * @example
 * import { actor, join } from 'gradmesh'
 *
 * const Counter = actor('counter', {
 *   create: () => ({ n: 0 }),
 *   calls: { add: ({ state }, by: number) => (state.n += by) }
 * })
 * const mesh = await join({ stateDir: '/tmp/my-node' })
 * mesh.register(Counter)
 * console.log(await mesh.at(Counter, 'a').call('add', 2))
 * await mesh.close()
 */

export {
  type ActorContext,
  type ActorPage,
  type ActorStorage,
  type ActorType,
  actor,
  type CallsOf,
  type CallTable,
  call,
  type Definition,
  type DevicePeer,
  type Emitted,
  type EventsOf,
  type EventTable,
  type ExportedActor,
  event,
  type Handle,
  type Handlers,
  type HostedActor,
  type ImportOptions,
  type ImportResult,
  type Lease,
  type ListOptions,
  type MapBatch,
  type MapCalls,
  type MapNews,
  type MapOptions,
  type MapOutcome,
  type MapProgress,
  type MapRequest,
  type MapSessions,
  type MeshNode,
  type MeshTasks,
  type ProcessContext,
  processActor,
  type RetryOptions,
  type RetryPolicy,
  type RunContext,
  type SetStateOptions,
  type SetStateResult,
  type SpawnOptions,
  type StandardSchema,
  type StoredState,
  type Subscription,
  serve,
  type TaskOptions,
  type TaskStatus,
  type TaskSummary,
  type Tasks,
  type TraceHeaders,
  type TurnContext,
  type ViewOptions
} from './actors/index.ts'
export * from './common/errors.ts'
export type { Logger } from './common/index.ts'
export {
  type DataBatch,
  type DataSummary,
  type Dataset,
  datasetNames,
  describeDataset,
  type ModelDescription,
  type OpenOptions,
  openDataset,
  parseDescription,
  type Split,
  type Tensor,
  type TensorSpec
} from './datasets/index.ts'
export type {
  AnyJobRecord,
  CommonSpec,
  JobKind,
  JobOutline,
  Submission,
  WorkerCalls,
  WorkerInit,
  WorkerNotice
} from './jobs/index.ts'
export { blockSchema, Coordinator, commonSpecFields, jobRecordCodec, jobRecordFields, Node, parseSpec } from './jobs/index.ts'
export * from './library/index.ts'
export {
  buildModel,
  exportModel,
  type Graph,
  initialise,
  layers,
  modelNames,
  printYaml,
  type TrainingGraph,
  trainingGraph
} from './models/index.ts'
export type {
  AccessService,
  AuditEntry,
  BackupCounts,
  BackupItem,
  BackupOptions,
  BackupPart,
  Caller,
  EmbeddedNode,
  FileOptions,
  GenerationCause,
  InviteInfo,
  JobEvent,
  JobRecovery,
  JobStacks,
  KeepReason,
  Link,
  LinkNode,
  LinkProblem,
  LinkReport,
  MeasureLinksOptions,
  NodeService,
  NodeStatus,
  RestoreOptions,
  RestoreResult,
  RetentionSettings,
  RetentionStatus,
  Revocation,
  Role,
  RunningNode,
  SpeedRemedy,
  SpeedSettings,
  SpeedVerdict,
  StartEmbeddedOptions,
  StartNodeOptions,
  StopOptions,
  SubmitOptions,
  TokenInfo,
  TokenOptions
} from './node/service-types.ts'
export type {
  Batch,
  EngineArenas,
  EngineContext,
  Optimizer,
  Outcome,
  Part,
  PluginEngine as Engine,
  PluginEngineDefinition as EngineDefinition,
  ReplicaEngine,
  ReplicaLink,
  ResidentArena,
  ResidentState,
  ResidentUpdate,
  StepOptions,
  TensorLayout
} from './training/index.ts'
export { type JobSpec, type JobStatus, strategies, version } from './training/index.ts'
export * from './training/toolkit/api.ts'
export {
  type ActorTokenOptions,
  type Connection,
  type ConnectOptions,
  connect,
  createActorToken,
  type HttpOptions,
  type HttpServer,
  join,
  serveHttp,
  serveRuns,
  type TlsOptions
} from './web/index.ts'
export { type ModelServer, type ReplicaOptions, type ServeOptions, serveModel } from './web/serving/index.ts'
