/**
 * The contract between a node and a worker, which is the process that runs a job on one device. A trainer is the worker of a training job.
 * Records and calls say `trainer` for a worker of any kind, because all releases share those names.
 *
 * A worker sends heartbeats to the coordinator, whose replies list the other workers. It sends its node notices with events, finished files
 * and failures. The first `finished` notice ends the job.
 */
import type { JobResult, Progress, VoterReport } from './records.ts'
import type { EventLoopDelay, JobEvent, TrainerStatus } from './types.ts'

/** The arguments that every worker process gets. They must be plain data, because they are sent over IPC. */
export interface WorkerInit {
  /** The encoded job record. */
  job: Uint8Array
  slot: string
  /** If the job's model is split: the index of the part that the worker holds. */
  part?: number
  /** The job's folder on this node, where the worker writes its files. */
  folder: string
  /** The number of CPU threads that the worker may compute with. */
  threads: number
  /** The number of the node's GPUs that run CUDA. */
  cudaGpus?: number
  /** The multiaddrs that the worker may listen on, with port 0. */
  listen: string[]
  /** The multiaddrs at which others reach this machine, with port 0 as a placeholder for the worker's port. */
  announce?: string[]
}

/** What a frozen worker reports to its node, which includes the report in its vote on the next generation. */
export type FrozenState = VoterReport['trainers'][number]

export interface WorkerState {
  trainer: string
  phase: string
  generation: number
  progress: Progress
  /** The number of open channels for each transport. */
  channels: Record<string, number>
  /** For each node, a counter that grows whenever data of its workers arrives here, or they acknowledge data. */
  traffic?: Record<string, number>
  /** Where a synchronous trainer sums its gradients. */
  exchange?: string
  part?: TrainerStatus['part']
  eventLoopDelay: EventLoopDelay
}

/** The checkpoint that a worker wrote when it was stopped. */
export interface LastCheckpoint {
  name: string
  step: number
  /** The samples committed up to this checkpoint, over all epochs. */
  samples: number
}

/** The options of a worker's last checkpoint. A worker may ignore them. */
export interface CheckpointRequest {
  /** Whether a worker that seems to hang should decline, because another one can write the checkpoint. */
  unlessBlocked?: boolean
  /** Whether all workers of the job are stopping, so that this one may stop the others and save their work too. */
  stopsAll?: boolean
  /** Whether the job has been stopped for good, so that a script may clean up. */
  endsJob?: boolean
  /** How long the worker may wait for the others before it starts to write. */
  waitMs?: number
}

/** The calls that a worker accepts from its node. `checkpoint` is called only if the job's kind has checkpoints. */
export type WorkerCalls = {
  /** Permanently stops working and writes a checkpoint. It returns null if the request allows that, or if the job has none. */
  checkpoint(request: CheckpointRequest | null): LastCheckpoint | null
  /** Stops taking new work and hands over the state that only this worker holds. */
  leave(argument: null): void
  status(argument: null): WorkerState
}

/** The additional calls of a worker whose job runs in generations. */
export type GenerationCalls = {
  /** Delivers the encoded record of a generation that was decided. Older generations are ignored. */
  group(record: Uint8Array): void
  /** Permanently stops all work of the generations below this one. */
  freeze(generation: number): void
  /** Returns the state of a frozen worker. A large state takes a while to hash. */
  frozen(argument: null): FrozenState
}

/** A message from a worker to its node. */
export type WorkerNotice =
  | { type: 'events'; events: JobEvent[] }
  /**
   * These files, named relative to the job's folder, are complete and may be fetched. By default, a result `waits` for a replica. `isLast`
   * says that the job ends with them. With `givesWay`, the node copies them at a low priority, until the worker `awaitsFiles`.
   */
  | { type: 'files'; names: string[]; waits?: boolean; isLast?: boolean; givesWay?: boolean }
  | { type: 'awaitsFiles' }
  /** The worker is filling a slow link, on which the node's probes will be late. */
  | { type: 'slowLink' }
  /** The job is done and its results have been written. */
  | ({ type: 'finished' } & Pick<JobResult, 'accuracy' | 'loss' | 'testLoss' | 'score' | 'samples' | 'step' | 'dataWaitMs'>)
  /**
   * The worker cannot continue. `mends` is the public name of the remedy. `alone` says that it knows no other worker, and that its
   * failure says nothing about any that run on the other side of a partition. `certain` says that this device would fail again,
   * so that the job need not wait to retry it if it has no other. `isWarning` says that other workers are known to go on.
   * `otherCode` names the packages in which the worker differs from them.
   */
  | {
      type: 'failed'
      message: string
      mends: Remedy
      alone?: boolean
      certain?: boolean
      isWarning?: boolean
      inStep?: StepError
      otherCode?: string
    }

/** A trainer's offer to write its own copy of the checkpoint that the main trainer is writing. */
export interface MirrorRequest {
  checkpoint: string
  /** The slot of the trainer that would write it. */
  slot: string
  /** The node of the main trainer. */
  holder: string
  bytes: number
}

/** An error that casts no doubt on the state of other workers. The coordinator decides whether it fails the job. */
export interface StepError {
  /** The number of steps before the error. */
  step: number
  /** Whether the worker's host may be the cause. */
  mayBeLocal: boolean
  /** Whether a full disk is the cause. */
  isDiskFull?: boolean
}

/**
 * What may fix a worker's failure:
 * - `restart`: restarting the worker.
 * - `elsewhere`: using another device or node, because this one cannot run the job.
 * - `nothing`: the job itself is at fault and would fail on every worker.
 */
export type Remedy = 'restart' | 'elsewhere' | 'nothing'
