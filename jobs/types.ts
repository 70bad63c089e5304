import type { SpecFields } from '../common/options/index.ts'
import type { JobFile } from '../files/job-files.ts'
import type { Caller } from './access-types.ts'
import type { Fork } from './branch-lineage.ts'
import type { queueOptions } from './options.ts'

// The public types that all kinds of jobs share. This file loads nothing heavy, so that commands which only talk to a node start quickly.

export * from './access-types.ts'

/** The part of a job's specification that the queue and the coordinator read. Each kind of job adds its own fields. */
export interface CommonSpec extends SpecFields<typeof queueOptions> {
  trainers: number | 'all' | { min: number; max: number }
}

/** The state of a job. A job is `skipped` if its `after` condition can no longer be met. */
export type JobState = 'waiting' | 'starting' | 'running' | 'paused' | 'stopping' | 'done' | 'failed' | 'stopped' | 'skipped'

export interface AnyJobStatus {
  job: string
  /** The job's kind. It is absent for a training job. */
  kind?: string
  spec: CommonSpec
  state: JobState
  /** Why the job is waiting, is paused or has failed. */
  message?: string
  generation: number
  /** If the job has gone on without a majority: the latest forks of its history, oldest first. */
  forks?: Fork[]
  /**
   * The trainers that hold the job's state. For a synchronous job they are the current generation, in rank order. If the model is split,
   * each has its `part` and, unless it only hands over its state, its `replica`. Both count from 0.
   */
  members: { trainer: string; peer: string; part?: number; replica?: number }[]
  step: number
  epoch: number
  /** The samples committed so far, over all epochs. */
  samples: number
  /** The number of training samples per epoch. */
  epochSize: number
  /** Once a script trains again: the number of its stage, and the steps, epochs and samples before it. `spec` then has its limits. */
  stage?: { number: number; step: number; epochs: number; samples: number }
  /** The mean loss of the trainers' latest steps. Once the job is done, it is the loss on the test set. */
  loss?: number
  /** The test loss of the last evaluation. */
  testLoss?: number
  /** The test accuracy of the last evaluation, in [0, 1]. It is absent if the loss does not define correct predictions. */
  accuracy?: number
  /** What a script has last passed to `job.score`. Once the job is done, it is the score of the exported model. */
  score?: { name: string; value: number; higherIsBetter: boolean; step: number }
  /** For a job of `mesh python`: what its script has divided so far. */
  division?: Division
  /** The throughput, summed over all trainers. */
  samplesPerSecond?: number
  /** The device time that the job has used, summed over its devices. */
  deviceSeconds: number
  /** For how long the job has held any devices, which leaves out its waits in the queue. A stored job may lack it. */
  runSeconds?: number
  /** What the job uses on its nodes, which measure it every few seconds. It is absent unless the job has workers. */
  resources?: JobResources
  /** How often the job had to release all of its devices to other jobs. */
  preempted: number
  /** When the job was submitted, in milliseconds since 1970 by the clock of the submitting node. */
  submitted: number
  finished?: number
  /** Who submitted the job: the name of their token, or their user name on a member. A stored job may have none. */
  owner?: string
  /** If Git tracks the job's code: its commit, and whether the code differed from that. */
  revision?: { commit: string; hasChanges: boolean }
  /** Who stopped the job, if a person did. */
  stoppedBy?: string
  /** The names of up to eight main files of a job that has ended. `files` lists all of them, and waits for these if they are on their way. */
  files?: string[]
  /** Once the job is done: the total time that the worker which finished it spent waiting for data. */
  dataWaitMs?: number
  /** The checkpoint that the job wrote when it was stopped, or the last good one of a job that failed. */
  checkpoint?: string
  /** The job that wrote the checkpoint from which this one resumes, and that checkpoint's step. */
  resumes?: { job: string; step: number }
}

/** What the script of `mesh python` has divided since it began. */
export interface Division {
  /** The names of the devices that have computed rows for it, besides its own. */
  devices: string[]
  calls: number
  dividedCalls: number
  /** The part of a step's work that is in divided calls, in [0, 1]. It is absent until a divided step has been timed. */
  share?: number
  /** An estimate of the run's speed divided by that of one device. It is absent with `--trainers`, where no call runs alone. */
  gain?: number
}

/** What a job uses, summed over the nodes that run its workers. */
export interface JobResources {
  /** The host memory of its processes, without the files that the kernel caches for them. Only Linux reports it. */
  memoryBytes?: number
  /** The size of its folders and its temporary folders. */
  diskBytes: number
  /** The memory in use on its NVIDIA GPUs. */
  gpuMemoryBytes?: number
  /** The mean share of the time in which those GPUs were computing, in [0, 1]. */
  gpuUtilization?: number
}

/** What all programs use of a node's machine, or of its container. A part is absent if the system does not report it. */
export interface MachineUse {
  /** The cores that the node may use, and the share of their time in which they were busy, in [0, 1]. */
  cpu?: { cores: number; utilization: number }
  /** The files that the kernel caches do not count. */
  memory: { usedBytes: number; totalBytes: number }
  /** The disk that has the node's state folder. */
  disk?: { usedBytes: number; totalBytes: number }
  /** The loopback interface and RDMA do not count. */
  network?: { receivedBytesPerSecond: number; sentBytesPerSecond: number }
  /** The node's NVIDIA GPUs, with the ids of its devices. */
  gpus: { id: string; memoryBytes?: number; utilization?: number }[]
}

/** A live node's measurement, or the reason why there is none. */
export interface NodeUse {
  peer: string
  use?: MachineUse
  problem?: string
}

/** An event in a job's log. Epochs are numbered from 0 in all events. */
export type JobEvent =
  | {
      type: 'metrics'
      job: string
      trainer: string
      /** The peer id of the trainer's node. Stored events may lack it. */
      node?: string
      rank: number
      step: number
      epoch: number
      /** The samples that the whole job has committed over all epochs, as far as this trainer knows. */
      samples: number
      /** The mean loss over this trainer's samples in this step. */
      loss: number
      /** The learning rate of the trainer's last update. Stored events may lack it. */
      lr?: number
      samplesPerSecond: number
      staleness?: number
      bytesSent: number
      /** The bytes that the trainer has copied to and from its GPU so far. They are absent on a CPU. */
      bytesToDevice?: number
      bytesFromDevice?: number
      /** The number of channels to other trainers that use each transport: `shm`, `rdma` or `stream`. */
      channels?: Record<string, number>
      /** The transport of the channel to each other trainer. It is present only when it has changed. */
      links?: Record<string, string>
      computeMs: number
      exchangeMs: number
      /** The time of the optimizer step after the exchange. In asynchronous jobs that time is part of `exchangeMs`. */
      updateMs?: number
      /** The mean time per step that the trainer spent waiting for data. */
      dataWaitMs?: number
      /** The mean time per step for which checkpoints and a script's files held up the trainer. */
      saveMs?: number
      /** With `pipeline`: the trainer's stage, counted from 0, and the part of `computeMs` for which it waited for other stages. */
      stage?: number
      stageWaitMs?: number
      /** How long the exchange overlapped with the backward pass. It is absent if the exchange starts after the backward pass. */
      aheadMs?: number
      /** With `balance`: how many of the `globalBatch` samples of a step this trainer trains on. */
      share?: number
      /** With `precision: 'fp16'`: the factor by which the mean loss is multiplied for the backward pass. */
      lossScale?: number
      /** With `precision: 'fp16'`: the number of steps so far that were skipped because they overflowed. */
      skippedSteps?: number
      /** Milliseconds since 1970. */
      time: number
    }
  /** A result on the test set. `accuracy` is absent if the loss does not define correct predictions. */
  | {
      type: 'evaluation'
      job: string
      epoch: number
      step: number
      accuracy?: number
      loss: number
      metrics?: Record<string, number>
      worstLocalAccuracy?: number
    }
  /** Values that a script has passed to `job.log`. `time` counts milliseconds since 1970. */
  | { type: 'values'; job: string; node?: string; step: number; values: Record<string, number>; time: number }
  /** The set of trainers has changed. An asynchronous job has only one generation, which is reported again after each change. */
  | {
      type: 'generation'
      job: string
      generation: number
      members: string[]
      /** Each member's slot, as PEER/DEVICE, and the name of its host. Stored events may lack them. */
      slots?: string[]
      hosts?: string[]
      reason: string
      /** The reason as fields. A stored event may lack it. */
      cause?: GenerationCause
    }
  | { type: 'epoch'; job: string; epoch: number; committed: number; duplicated: number }
  | { type: 'paused'; job: string; missing: string[]; message: string }
  | { type: 'resumed'; job: string }
  | { type: 'state'; job: string; state: JobState; message?: string }
  | {
      type: 'log'
      level: 'debug' | 'info' | 'warn' | 'error'
      message: string
      node: string
      host?: string
      /** Set on the warning that the history is incomplete: the peer ids of the nodes whose events are missing. */
      absent?: string[]
      /** Set if the message says why a node is not training: that node's peer id. */
      idleNode?: string
      /** Set if a script has printed the line. */
      printed?: PrintedBy
      /** Set if the message says how fast the job is. */
      verdict?: SpeedVerdict
      /**
       * A trainer's measurements, from which the verdicts follow.
       *
       * @internal
       */
      speed?: unknown
    }
  | { type: 'checkpoint'; job: string; step: number; name: string }

/** How fast a training job is compared with its fastest machine alone, and what would make it faster. */
export interface SpeedVerdict {
  /** Whether the job has ended. The figures are then those of the group of trainers that has trained longest. */
  isFinal: boolean
  trainers: number
  machines: number
  /** The name of the fastest machine. */
  fastest: string
  samplesPerSecond: number
  /** The throughput divided by an estimate of that machine's alone. On one machine, it is compared with the fastest trainer's. */
  speedup: number
  /** It is present if the fixed part of a step is unknown. The true ratio then lies between `speedup` and this. */
  maxSpeedup?: number
  /** At the end: the same ratio over all groups of trainers, including the changes between them. With `whole`, it is the ratio of that. */
  overallSpeedup?: number
  /** For a script that is done: the time from the job's start to its end, and an estimate or a range for the fastest machine alone. */
  whole?: { ms: number; aloneMs: number; maxAloneMs?: number }
  /** The machines whose trainers have had no samples, if there are any. */
  idle?: string[]
  /** What costs most, if anything costs much. */
  cause?: 'loader' | 'host' | 'link' | 'saving' | 'evaluation'
  /** The machine that has this cause, if only one has. */
  host?: string
  /** Those for `cause` come first. */
  remedies: SpeedRemedy[]
}

/** A change that would make a job faster. */
export interface SpeedRemedy {
  /** Flags of `mesh train`, or a description. */
  action: string
  /** The expected throughput divided by the present one. */
  gain: number
  /** The same change for a program, if flags are enough. */
  settings?: SpeedSettings
}

/** The settings that a verdict may advise. */
export interface SpeedSettings {
  balance?: true
  codec?: string
  exclude?: string[]
  /** The option `h` of the strategy `local-sgd`. */
  interval?: number
}

/** The holder of a GPU whose memory a program outside the mesh has filled. */
export const OTHER_PROGRAM = 'another program'

/** Where a line of a script's output comes from, and how it looked. */
export interface PrintedBy {
  /** The device of the trainer on its node. */
  device: string
  /** The rank of a script of `mesh run`. The event's message begins with it. */
  rank?: number
  /** Whether the trainer was the main one, or had rank 0. */
  isMain: boolean
  /** The line with its tabs and colour codes, if it differs from the event's message. */
  text?: string
  isTraceback?: boolean
  /** Set on the current state of a line that still changes, such as a progress bar. It replaces the one before, and is empty at the end. */
  isUnfinished?: boolean
  /** Set if the log has cut the line, or on the warning that it has left lines out: where the trainer's file has them. */
  omitted?: OutputSpan
}

/** Two positions in the file with a trainer's output. They have no meaning elsewhere. */
export interface OutputSpan {
  from: number
  to: number
}

export interface OutputOptions extends CallOptions {
  /** Selects a part of one trainer's output, as an event's `node` and `printed` name it. */
  range?: (OutputSpan & { node: string; device: string }) | undefined
}

/** A piece of all that a trainer's script has printed, or a warning that some trainers' output is missing. */
export type OutputPiece = { type: 'output'; trainer: string; text: string } | { type: 'warning'; message: string }

/** Returns the name by which a trainer's output is known. It is also a valid name for a file. */
export function trainerName(host: string, device: string): string {
  return `${host}-${device}`.replace(/[^\p{L}\p{N}_.-]+/gu, '-').replace(/^[.-]+/, '')
}

export type { JobFile }

/** Replaces null with NaN in a job's status or event that was read from JSON. A diverged run reports NaN, and null has no other use. */
export function restoreNaN<T extends object>(parsed: T): T {
  return Object.fromEntries(Object.entries(parsed).map(([name, value]) => [name, value === null ? Number.NaN : value])) as T
}

/** Whether a job in `state` will not run again by itself. */
export function isFinal(state: JobState): boolean {
  return state === 'done' || state === 'failed' || state === 'stopped' || state === 'skipped'
}

export interface CallOptions {
  signal?: AbortSignal
}

export interface StopOptions extends CallOptions {
  /** The person who stops the job. @default the user that runs the node */
  caller?: Caller | undefined
}

export interface SubmitOptions extends CallOptions {
  /** The job's owner. Unless that is an admin, the job reads only its upload and the nodes' data roots. @default the user that runs the node */
  caller?: Caller | undefined
  /**
   * An archive of the client's files, which the specification names with `UPLOAD_PREFIX`.
   *
   * @internal
   */
  upload?: AsyncIterable<Uint8Array> | undefined
}

export interface FollowOptions extends CallOptions {
  /** The number of events to skip. @default 0 */
  from?: number
  /** Whether to keep following until the job ends. @default true */
  live?: boolean
  /** Whether every event gets a `time`: when its node recorded it, in milliseconds since 1970. @default false */
  times?: boolean
  /**
   * Lets a reader that connects again skip the metrics, values and printed lines that it has. For the last characters of a node's id, it
   * gives the latest `time` among those events of that node. Some earlier ones may still be sent, and all other events are.
   */
  since?: Record<string, number>
}

export interface FileOptions extends CallOptions {
  /**
   * What the file is read for. A job counts as fetched once all of its results have been read to be kept, and may then be deleted.
   * `temporary` changes nothing, and `actor` keeps the job until a user removes it. @default keep
   */
  purpose?: 'keep' | 'temporary' | 'actor'
  /** The number of bytes to skip, for a download that continues. @default 0 */
  offset?: number
}

/** The rules by which a mesh deletes ended jobs. They never apply to a job that has a {@link KeepReason}. */
export interface RetentionSettings {
  /** How long a job is kept after it was fetched or, if it has no results, after it ended. @default 30 days */
  maxAgeMs: number
  /** The space that ended jobs may take on each node. @default 20 GB */
  maxBytes: number
  /** How many jobs are kept that could be deleted. It is at most 1000. @default 200 */
  maxJobs: number
}

/**
 * Why a job is kept: it is `pinned`, its results are `unfetched`, an actor has `loaded` its model, an unfinished job is `serving` its
 * model or computing with it, or it is `awaited` by an unfinished job's `after`.
 */
export type KeepReason = 'pinned' | 'unfetched' | 'loaded' | 'serving' | 'awaited'

/** The retention settings, and what a node keeps because of them. */
export interface RetentionStatus extends RetentionSettings {
  /** The size of the ended jobs' files on this node. */
  bytes: number
  /** The free space on the disk of the node's state folder, if the file system reports it. */
  freeBytes?: number
  /** The ended jobs, oldest first. A job's age counts from `since`, in milliseconds since 1970, and `bytes` is its size on this node. */
  jobs: { job: string; name?: string; since: number; bytes: number; kept: readonly KeepReason[] }[]
  /** The jobs that have not ended and have files on this node. */
  unfinished?: { job: string; name?: string; bytes: number }[]
  /** This node's copies of shared paths, the most recently used one first. It is absent if there are none. */
  shared?: SharedCopyStatus[]
  warnings: string[]
}

/** A node's copy of one version of a path that jobs have shared. */
export interface SharedCopyStatus {
  /** The path on the machine of the person who shared it. */
  path: string
  owner?: string | undefined
  bytes: number
  /** When a job last needed it, in milliseconds since 1970. */
  used: number
  /** The ids of the jobs that share it. */
  jobs: string[]
  /** Why no rule may delete it. */
  kept?: 'in use' | 'pinned' | undefined
}

/** How far a node has got with a shared path of a job that is being submitted. */
export interface SharingProgress {
  path: string
  stage: 'listing' | 'reading' | 'copying'
  bytes: number
  totalBytes: number
}

/** The result of a forced recovery of a job. */
export interface JobRecovery {
  job: string
  /** The generation in which live nodes took over the vote, or null if the job's generations had a quorum. */
  generation: number | null
  /** The epoch in which live nodes took over the job's actor, or null if the actor had a quorum or did not exist yet. */
  epoch: number | null
  /** The nodes that the job no longer waits for, with their peer ids and their host names for display. */
  missing: { peer: string; host: string }[]
}

/** What the jobs of one person have used, including those that have been deleted. */
export interface PersonUsage {
  /** It is empty for the jobs without an owner. */
  owner: string
  /** The number of jobs, in any state. */
  jobs: number
  /** The number of devices that they hold now. */
  devices: number
  deviceSeconds: number
}

export interface DrainOptions extends CallOptions {
  /** After this many milliseconds, jobs leave the node even if they lose work. @default never, or the deadline that the drain already has */
  deadline?: number | undefined
  /** Ends the drain. @default false */
  undo?: boolean | undefined
}

/** The state of a node that gets no new jobs. Its times are in milliseconds since 1970. */
export interface DrainStatus {
  since: number
  deadline?: number | undefined
  /** What has to happen before the node may stop, one sentence each. It may stop once this is empty. */
  waits: string[]
  warnings: string[]
}

/** Percentiles of a process's event loop delay over the last one to two minutes, in milliseconds. */
export interface EventLoopDelay {
  p50: number
  p99: number
  max: number
}

/** A Python process that waits for the next job on a device, with the leading imports of the latest script done. */
export interface SpareStatus {
  device: string
  /** The person whose jobs may use it. */
  owner?: string
  script: string
  pid: number
  state: 'importing' | 'ready'
  memoryBytes: number
  expiresInMs: number
}

/** One trainer process. */
export interface TrainerStatus {
  job: string
  slot: string
  /** The name that the job's events give it, once its process has one. */
  trainer?: string
  pid: number
  state: string
  step: number
  /** The number of channels to other trainers that currently use each transport. */
  channels?: Record<string, number>
  /** Where the trainer sums gradients with the others of its node: on the devices through `nccl` or `gloo`, or on the `host`. */
  exchange?: string
  /** If the model is split: the trainer's part and, while it belongs to one, its replica. `index` and `replica` count from 0. */
  part?: { split: 'shard' | 'pipeline'; index: number; count: number; replica?: number }
  eventLoopDelay?: EventLoopDelay
}

/** Where some of a job's Python threads are. */
export interface Stack {
  /** One entry for each thread that has this stack. It names the device, and says if the thread is not the script's main one. */
  of: string[]
  /** Each frame as `function (file:line)`, the innermost first. */
  frames: string[]
}

/** The stacks of a job on all nodes. */
export interface JobStacks {
  job: string
  /** The rarest comes first. */
  stacks: Stack[]
  /** A sentence for each node that has not answered. */
  warnings: string[]
}

/** Why the trainers of a job have changed. */
export interface GenerationCause {
  isStart: boolean
  /** Whether a script has begun another loop over epochs. */
  isNewStage: boolean
  /** The numbers of trainers that have failed, have given up their devices, and have joined. */
  lost: number
  released: number
  joined: number
  /** What else concerns the user, such as `a channel broke`. */
  notes: string[]
}
