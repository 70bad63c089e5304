/**
 * The API of a node. The `mesh` command calls it through the node's control socket. A program calls it directly on a node that it has
 * started in its own process with `startNode` or `startEmbedded`.
 */

import type { Duplex } from 'node:stream'
import type {
  ActorType,
  CallTable,
  Deployed,
  DeployOptions,
  DevicePeer,
  EventTable,
  Handle,
  HostedActor,
  Lease,
  Leftovers,
  MapCalls,
  MeshTasks,
  RecoverOptions,
  Recovery,
  SpawnOptions
} from '../actors/index.ts'
import type { Logger } from '../common/index.ts'
import type { FileLocation } from '../files/job-files.ts'
import type { JobKind } from '../jobs/index.ts'
import type {
  AccessService,
  CallOptions,
  DrainOptions,
  DrainStatus,
  EventLoopDelay,
  FollowOptions,
  JobEvent,
  JobRecovery,
  JobStacks,
  NodeUse,
  OutputOptions,
  OutputPiece,
  PersonUsage,
  RetentionSettings,
  RetentionStatus,
  SharingProgress,
  SpareStatus,
  TrainerStatus
} from '../jobs/types.ts'
import type { InviteInfo, LinkReport, MeasureLinksOptions } from '../mesh/index.ts'
import type { FabricChoice, JobService, JobSpec, JobStatus } from '../training/spec/index.ts'
import type { SpreadRequest, SpreadView } from '../training/spread/types.ts'

export { DEFAULT_PRIORITY, DEFAULT_SLICE, MAX_PRIORITY } from '../jobs/queue/limits.ts'
export * from '../jobs/types.ts'
export type { InviteInfo, Link, LinkNode, LinkProblem, LinkReport, MeasureLinksOptions } from '../mesh/index.ts'
export type { FabricChoice, JobSpec, JobStatus, OtherJobSpec } from '../training/spec/index.ts'

/** One physical device of a node. */
export interface DeviceStatus {
  id: string
  uuid?: string
  kind: 'gpu' | 'cpu'
  name: string
  /** The device's memory in bytes. */
  memory?: number
  /** The ONNX Runtime execution providers that have passed a test on this device: `cpu`, `cuda` or `webgpu`. */
  providers: string[]
  /** The number of CPU threads of a trainer on this device, if it is more than one. */
  threads?: number
  /** Whether the device is not leased. For another node's device this may be out of date. */
  free?: boolean
  /** Whether another program has filled the GPU's memory, so that it takes no jobs. */
  filled?: boolean
}

/** A transport that a node can use for gradients and other bulk data. */
export interface FabricStatus {
  kind: 'infiniband' | 'roce' | 'shm' | 'tcp'
  device: string
  linkLayer?: string
  /** The link rate that the device reports, as a number in Gbit/s or as the device's own string. */
  rate?: number | string
}

/** One node of the mesh, as seen by the node that answers. */
export interface MemberStatus {
  peer: string
  /** The node's name on its machine, if it is known. */
  node?: string
  /** The node's name in messages, such as `gpu1 (10.0.0.2)`. */
  host?: string
  /** The name of the node's machine. */
  hostname?: string
  /** The version of gradmesh that the node runs. It is absent until the node has published its capabilities. */
  release?: string
  /** Whether the node runs scripts, which needs `--python`. It is absent until the node has published its capabilities. */
  python?: boolean
  state: 'alive' | 'suspect' | 'dead' | 'left'
  /** Present if the member is `dead` because it was told to stop, as in a scale-down. */
  stopped?: true
  addresses: string[]
  /** Present if the node is behind NAT, so that members that cannot dial it use a relay. */
  behindNat?: true
  /** The peer id of the member that relays between this node and the node that answers. It is absent for a direct link. */
  relay?: string
  /** Why the node cannot write to its state folder, such as `the disk is full`. It is absent while the node can, or is down. */
  storageFault?: string
  /** It is present while the node is drained. */
  drain?: DrainStatus
  /** Whether this is the node that answers. */
  self: boolean
  devices: DeviceStatus[]
  fabrics: FabricStatus[]
  labels: Record<string, string>
}

/** The state of a node, and its view of the mesh. */
export interface NodeStatus {
  /** The node's name on its machine. */
  node: string
  peer: string
  /** The mesh's id, which is a hash of the public key with which the mesh was created. */
  mesh: string
  version: string
  addresses: string[]
  members: MemberStatus[]
  /** The shared paths that the node is reading for submissions, if there are any. */
  sharing?: SharingProgress[]
  devices: DeviceStatus[]
  fabrics: FabricStatus[]
  /** The trainers of this node. */
  trainers: TrainerStatus[]
  /** Its spare Python processes. */
  spares?: SpareStatus[]
  eventLoopDelay: EventLoopDelay
  jobs: JobStatus[]
  /** The device time of each person, the highest first. */
  usage: PersonUsage[]
  /** The number of devices that the jobs could use, together with those that actors and programs hold. */
  wantedDevices?: number
  /** Whether the node expects other members, because it has a shared key or remembers some, but is connected to none. */
  waiting?: boolean
  /** Problems that need an operator, such as a wrong clock or a disk that is almost full. */
  problems?: string[]
}

/** The result of `mesh revoke`. */
export interface Revocation extends Leftovers {
  peer: string
  /** Whether the deployments and the settings have been returned to their `previous` values. */
  rolledBack: boolean
  /** The ids of the jobs that were submitted on the node and have not ended. They continue. */
  jobs: string[]
}

export interface BackupOptions extends CallOptions {
  /** Includes the files of the jobs that are pinned, or whose models actors have loaded. @default false */
  results?: boolean | undefined
}

/** How much a backup contains. `files` counts the files of jobs. */
export type BackupCounts = Record<'actors' | 'deployments' | 'jobs' | 'files', number>

/** A piece of a backup. Only a node interprets its bytes. */
export interface BackupPart {
  bytes: Uint8Array
  counts: Partial<BackupCounts>
}

/** A part of a backup, or a warning about something that the backup lacks. */
export type BackupItem = BackupPart | { warning: string }

export interface RestoreOptions extends CallOptions {
  /** Overwrites the actors, deployments and settings that the mesh already has. @default false */
  replace?: boolean | undefined
}

/** What was left out of a part of a backup. */
export interface RestoreResult {
  /** Names what the mesh already had with other content, and has kept. */
  kept: string[]
  /** The addresses of the actors that could not be stored or started, because no node has their code. */
  withoutCode: string[]
}

/**
 * The operations of a node. Methods that take a job's id also accept a unique prefix of it, the job's name, or `OWNER/NAME`. If several
 * people use a name, it means the caller's job.
 */
export interface NodeService extends JobService {
  /** Manages named tokens, and reads the log of administrative actions. Every node of gradmesh's own has it. */
  readonly access?: AccessService
  status(options?: CallOptions): Promise<NodeStatus>
  /** Measures each live node's use of CPU, GPUs, memory, disk and network for a second. */
  resources(options?: CallOptions): Promise<NodeUse[]>
  /** Tests the links between pairs of members, as `mesh doctor --mesh` does. It fills each link for a moment. */
  measureLinks(options?: MeasureLinksOptions): Promise<LinkReport>
  /** Returns the id of the job that a person means by `name`. Only a node in this process has it. @internal */
  jobIdFor?(name: string, owner: string): Promise<string>
  /** Replaces the peer ids in a message with host names. Only a node in this process has it. */
  withHostNames?(message: string): string
  /** Returns all jobs that this node knows, oldest first. */
  jobs(options?: CallOptions): Promise<JobStatus[]>
  /**
   * Yields the job's events from all nodes, oldest first, and skips the first `from` of them. It ends after the `state` event of a final
   * state. If `live` is false, it ends after the events that have been reported so far.
   */
  follow(id: string, options?: FollowOptions): AsyncIterable<JobEvent>
  /** Yields all that a job's script has printed so far, one trainer after another. */
  output(id: string, options?: OutputOptions): AsyncIterable<OutputPiece>
  /**
   * Brings one of the job's files to the node, and returns its place if the node is on this machine. The file must not be changed.
   *
   * @internal
   */
  locateFile?(id: string, name: string, options?: CallOptions): Promise<FileLocation>
  /**
   * Serves the functions and classes of a Python program on this machine, until its connection ends.
   *
   * @internal
   */
  servePython?(socket: Duplex): void
  /** Keeps the job of `mesh python` alive, and returns its trainers. `id` must be whole. @internal */
  spread?(id: string, request: SpreadRequest, options?: CallOptions): Promise<SpreadView>
  /** Keeps a job and its results until it is unpinned or removed. It resolves with the job's id, and warnings for the user. */
  pin(id: string, options?: CallOptions): Promise<{ job: string; warnings: string[] }>
  /** Lets the retention rules apply to a pinned job again. */
  unpin(id: string, options?: CallOptions): Promise<{ job: string; warnings: string[] }>
  /**
   * Lets the retention rules apply to an ended job whose files will not be downloaded, as when only its metrics are needed.
   *
   * @throws InvalidParametersError if the job has not ended
   */
  markFetched(id: string, options?: CallOptions): Promise<{ job: string }>
  /**
   * Deletes an ended job and its files on every node. A node that is down deletes its copy when it returns.
   *
   * @throws InvalidParametersError if the job has not ended, or InUseError if another job waits for it, or if it is pinned or its model is
   * in use and `force` is not set
   */
  removeJob(id: string, options?: CallOptions & { force?: boolean }): Promise<{ job: string; warnings: string[] }>
  /** Returns the rules by which the mesh deletes ended jobs, and the jobs that it keeps. `change` sets rules for all nodes first. */
  retention(change?: Partial<RetentionSettings>, options?: CallOptions): Promise<RetentionStatus>
  /**
   * Creates an invite with which other nodes can join the mesh. It is valid for `ttl` milliseconds, and with `once` for one node. `short`
   * asks for the short form.
   */
  invite(options: CallOptions & { ttl: number; once?: boolean; short?: boolean }): Promise<string>
  /** Returns the invites of all members that have not expired, oldest first. */
  invites(options?: CallOptions): Promise<InviteInfo[]>
  /**
   * Makes all members refuse an invite. The warnings name the members that still accept it.
   *
   * @param invite - its id, or the whole token
   * @throws NotFoundError
   */
  withdrawInvite(invite: string, options?: CallOptions): Promise<{ id: string; warnings: string[] }>
  /**
   * Certifies a new shared key, and makes the earlier ones admit no new nodes. `mesh key rotate` creates the key and writes its file.
   *
   * @param key - the peer id of the new key
   * @returns the key's certificate in base64
   */
  rotateKey(key: string, options?: CallOptions): Promise<{ certificate: string; warnings: string[] }>
  /**
   * Keeps new jobs off a member and moves the others away, until that is undone. It resolves at once. The member's `drain` in
   * {@link status} says when it may stop.
   *
   * @param member - named as for {@link revoke}
   */
  drain(member: string, options?: DrainOptions): Promise<{ peer: string; host: string }>
  /**
   * Lets jobs install Python packages on this node until it stops, as if it had been started with `allowRequirements`.
   *
   * @throws InvalidParametersError if the node runs no Python
   */
  allowRequirements(options?: CallOptions): Promise<{ host: string }>
  /**
   * Removes a member from the mesh permanently.
   *
   * @param member - a host as `mesh status` shows it, a hostname, an address, a peer id, or a unique beginning or end of a peer id
   * @param options.rollBack - also undo its deployments and its policy, which otherwise stay in effect
   * @returns what the member has left behind, also if it was already revoked
   * @throws NotFoundError if no member matches, or InvalidParametersError if several match or the member is this node
   */
  revokeMember(member: string, options?: CallOptions & { rollBack?: boolean }): Promise<Revocation>
  /**
   * Recovers a fenced actor that has permanently lost the majority of its voters.
   *
   * @param actor - the actor's address, `name/key`
   * @throws InvalidParametersError if the actor needs no recovery, or if `force` is not set; the message then names the missing voters
   */
  recover(actor: string, options: RecoverOptions): Promise<Recovery>
  /**
   * Continues a job whose voters have permanently lost their quorum, for example because one of two nodes was killed.
   *
   * @throws InvalidParametersError if the job needs no recovery, or if `force` is not set; the message then names the missing nodes
   */
  recoverJob(job: string, options: CallOptions & { force: boolean }): Promise<JobRecovery>
  /** Returns where the Python processes of a running job are, including the workers of its loaders. */
  stacks(job: string, options?: CallOptions): Promise<JobStacks>
  /**
   * Yields the parts that `mesh backup` writes to its file. They are a backup only if the iteration ends without an error.
   *
   * @throws NoQuorumError if too many nodes are down
   */
  backup(options?: BackupOptions): AsyncIterable<BackupItem>
  /** Applies the bytes of one part. Apply all parts of a backup in their order, and start again from the first after a failure. */
  restore(part: Uint8Array, options?: RestoreOptions): Promise<RestoreResult>
  /** Leaves the mesh permanently. The node announces that it leaves, deletes its saved membership, and closes. */
  leave(options?: CallOptions): Promise<void>
  /** Stops the node's trainers and closes the node. Its membership stays saved, so it rejoins the mesh after a restart. */
  close(): Promise<void>
}

/** The options of `startNode`. */
export interface StartNodeOptions extends CallOptions {
  /**
   * Joins a running mesh as a client, which calls and deploys actors and submits jobs, but never votes or hosts. The mesh does not depend on
   * it, so the program may end at any time. Unless an option or `GRADMESH_INVITE` names a mesh, it joins that of the node on this machine.
   *
   * @default false
   */
  client?: boolean
  /** The folder for the node's identity, membership and consensus state. @default the first unused one in the XDG state folder */
  stateDir?: string
  /** Without `stateDir`, the node uses the first unused folder of `NAME`, `NAME-1`, `NAME-2` and so on. @default node */
  stateName?: string
  /** The number of GPUs to train on. The node does not start if fewer are visible. @default all, or none if `cpus` is set */
  gpus?: number
  /** The number of CPU slots to train on. @default 0 if the node has a GPU, otherwise enough to use all cores */
  cpus?: number
  /** The number of CPU threads per trainer. @default all cores if the node has no GPU and `cpus` is not set, otherwise 1 */
  threads?: number
  /** A Python interpreter with PyTorch. Only with it does the node take part in PyTorch jobs, whose code runs with its privileges. */
  python?: string
  /** Takes part in jobs that bring their own strategy, codec or optimizer. That code runs with the node's privileges. @default false */
  allowPlugins?: boolean
  /** Lets deployed actors out of their sandbox as far as the mesh's policy grants that. `python` and `allowPlugins` imply it. @default false */
  allowGrants?: boolean
  /** Lets other members' jobs read data anywhere, unless there are `dataRoots`. `python`, `allowPlugins` and `allowGrants` imply it. @default false */
  allowData?: boolean
  /** Installs the packages that a job's `requirements` name, in virtual environments on top of `python`. @default false */
  allowRequirements?: boolean
  /** The variables of this process that jobs get although they may be secrets. It holds for all nodes of the process. @default none */
  passEnv?: string[]
  /** Keeps a spare Python process for each device, with the leading imports of its latest script done. @default true */
  warmStart?: boolean
  /** An invite from a member of the mesh to join. */
  invite?: string
  /** Vote at once although the state folder is a copy of one that was in use, as after a crash and a move to another disk. @default false */
  trustState?: boolean
  /** The path of a shared key file. */
  keyFile?: string
  /**
   * Returns an invite from another node on this machine. It is called before a new mesh is created, unless `stateDir` is set.
   *
   * @param starting - whether another node is known to run on this machine, although it may not answer yet
   */
  neighbour?(starting: boolean): Promise<string | undefined>
  /** The multiaddrs of members to dial. */
  peers?: string[]
  /** The multiaddrs to listen on. @default TCP on a free port of every interface, IPv4 and IPv6 */
  listen?: string[]
  /** The multiaddrs at which others reach this machine if they differ from its own, as behind NAT or in a container. @default none */
  announce?: string[]
  /** Limits on what this node relays for members behind NAT, or false to relay nothing. @default 256 connections, at any rate */
  relay?: { connections?: number; bytesPerSecond?: number } | false
  /** Whether others may need a relay to reach this node. @default false with `announce`, and otherwise detected */
  behindNat?: boolean
  /** Labels that jobs can select with `where`. */
  labels?: Record<string, string>
  /** The folders and URL prefixes that a job's `data` may refer to. @default any for this user's jobs; see `allowData` */
  dataRoots?: string[]
  /** The most disk space for cached blocks of remote and shared data, in bytes. @default GRADMESH_CACHE_SIZE, or 10 GB */
  cacheSize?: number
  /** The most bytes that one person's unfinished jobs may have uploaded to this node. @default 20 GB */
  maxUpload?: number
  /** The node leaves the mesh once no job or actor has needed its devices for this many milliseconds. It implies `handOver`. */
  leaveAfterIdle?: number
  /** Before the node stops, another one copies the files and logs of jobs that only this one has. */
  handOver?: boolean
  /** The first and last TCP port for gradient traffic. Each trainer needs two ports. */
  bulkPorts?: [number, number]
  /** The network interface on which trainers may use NCCL, which does not encrypt, with those of other nodes that have one. */
  trustedNetwork?: string
  /** The transports that gradients may use besides encrypted streams, such as shared memory and RDMA. @default all, but RoCE needs `trustedNetwork` */
  fabrics?: FabricChoice[]
  /** Paths or file URLs of modules whose default export is an `EngineDefinition`. */
  engines?: (string | URL)[]
  /** The kinds of jobs that this node runs in addition to training. */
  kinds?: JobKind[]
  /** Whether to discover peers on the local network. @default true */
  mdns?: boolean
  logger?: Logger
}

/** The options of `startEmbedded`, which starts a mesh of one node on the loopback interface in this process. */
export interface StartEmbeddedOptions
  extends Pick<
    StartNodeOptions,
    'signal' | 'dataRoots' | 'cacheSize' | 'fabrics' | 'engines' | 'python' | 'allowPlugins' | 'allowRequirements' | 'kinds' | 'logger'
  > {
  /** The number of trainers, as in {@link JobSpec}. With `all` there is one per GPU, or one per core if there is no GPU. */
  trainers: JobSpec['trainers']
  /** The kind of device for the trainers. @default GPUs if there are enough, otherwise CPU slots */
  device?: 'gpu' | 'cpu'
  /** The number of threads that each trainer will use. With `trainers: 'all'`, there is one CPU slot for this many cores. @default 1 */
  threads?: number
  /**
   * The node serves the functions and classes of a Python program. Its Python needs no PyTorch, and it keeps the state of its actors.
   *
   * @internal
   */
  isForProgram?: boolean
}

/** A node in this process. */
export interface RunningNode extends NodeService {
  readonly access: AccessService
  /** Returns whether the node has begun to close or to leave its mesh. */
  isDraining(): boolean
  /** Returns why the node cannot write to its state folder, or undefined if it can. */
  storageFault(): string | undefined
  /** Returns whether the members refuse this node, because the shared key with which it was started has been replaced. */
  hasRetiredKey(): boolean
  /** The node's peer id. */
  readonly peer: string
  /** Registers an actor type on this node. */
  register(type: ActorType<any>): void
  /** Returns a handle to an actor anywhere on the mesh. The first call activates the actor. */
  at<Calls extends CallTable, Events extends EventTable>(
    type: ActorType<Calls, Events>,
    key: string,
    options?: { node?: string }
  ): Handle<Calls, Events>
  /** Lists the running actors of a type with `placement: 'each-device'`, on all nodes. */
  peers(type: { name: string }, options?: CallOptions): Promise<DevicePeer[]>
  /** Calls a method once for each input, on all nodes, and yields the results in order. */
  readonly map: MapCalls
  /** Starts calls that outlast this program, and gets their results by id. */
  readonly tasks: MeshTasks
  /**
   * Starts an actor that was defined with `processActor` in its own process on this node. Like a trainer, it is restarted when it crashes,
   * and it stops with the node or when `end()` is called. Its type must be registered on this node and on the nodes that call it.
   *
   * @param argument - passed to the callback of the module's `serve`, also after a restart; it must support structured cloning
   * @throws InvalidParametersError if the actor is already running, is not a process actor, or is not registered
   */
  spawn<Calls extends CallTable>(type: ActorType<Calls>, key: string, argument?: unknown, options?: SpawnOptions): HostedActor<Calls>
  /**
   * Reserves a device of this node. No trainer or actor gets the device until the lease is released.
   *
   * @param device - the device's id in `status()`
   * @param holder - the name of the holder in `status()` and in error messages
   * @throws OverloadedError if the device is already leased, or NotFoundError if it does not exist
   */
  lease(device: string, holder: string): Lease
  /**
   * Bundles a module and deploys its actors to the mesh. Every node can then run them without a program of its own.
   *
   * @param path - the path of a TypeScript or JavaScript module that exports actors
   */
  deploy(path: string, options?: DeployOptions): Promise<Deployed>
  /** The absolute path of the state folder. Its last component is the node's name on this machine. */
  readonly stateDir: string
  /** The names of the state folders that were skipped because running nodes use them. */
  readonly taken: string[]
  /** Whether the node created a new mesh when it started. */
  readonly founded: boolean
  /** One-line warnings for the user, for example about an unusable device or another mesh on the network. */
  readonly warnings: string[]
  /** Resolves when the node has stopped after `close` or `leave`. Rejects if the node failed or was removed from its mesh. */
  readonly closed: Promise<void>
}

/** The only node of a private mesh in this process, on the loopback interface. */
export interface EmbeddedNode extends RunningNode {
  /** Moves a job's files out of the node's state folder, which is deleted when the node closes. Returns their new folder. */
  keepFiles(job: string): string
}
