import type { Usage } from '../queue/account-core.ts'
import type { Account } from '../queue/types.ts'
import type { JobState as PublicState } from '../service-types.ts'
import type { Heartbeat, JobResult, Progress } from './records.ts'

/** The part of a job's durable state that changes. */
export interface Standing {
  /** A sequence number that increases with each change. */
  n: number
  account: Account
  /** The result, once the job has ended. */
  result?: JobResult
}

/** The methods of the job actor. It is a fenced actor that replicates a job's record, usage and result, so the job outlives any host. */
export type JobCalls = {
  /** Stores the job's record. A second record is ignored. */
  submit(record: Uint8Array): Standing
  /** Adds the device time that the coordinator has counted. */
  report(usage: Usage): Standing
  /** Ends the job. The first result is kept and returned. */
  end(result: JobResult): JobResult
  status(argument: null): Standing
  /** The actor's own timer. It announces the job again after a restart of the whole mesh. */
  look(argument: null): void
}

/** The coordinator's reply to a heartbeat. */
export interface HeartbeatReply {
  /** The latest group record, encoded, if it is newer than the trainer's. */
  group?: Uint8Array
  /** For an asynchronous job that has started: its initial trainers. */
  founders?: string[]
  /** For an asynchronous job: the checkpoint that the initial trainers restart from, if any. */
  checkpoint?: string
  /** For an asynchronous job: every live trainer. */
  peers?: { trainer: string; node?: string; endpoints: string[] }[]
  /** The trainer's host was evicted. It may join again once it can exchange large packets with these trainers. */
  probe?: { trainer: string; endpoints: string[] }[]
  /** For an asynchronous job: the version of `founders`, `checkpoint` and `peers`. They are omitted if the trainer has this version. */
  version?: string
  /** For an asynchronous job: the highest step of any live trainer. */
  step?: number
}

/** The state of a job as its coordinator sees it. */
export interface CoordinatorStatus {
  state: PublicState
  message: string
  generation: number
  members: { trainer: string; peer: string }[]
  progress: Progress
  /** The samples committed so far, over all epochs. */
  samples: number
  /** The mean of the trainers' last training losses. */
  loss?: number
  /** The accuracy of the last evaluation. */
  accuracy?: number
  /** The sum over all trainers. */
  samplesPerSecond?: number
}

/** The devices that a coordinator uses, for usage accounting. */
export interface CoordinatorUsage {
  /** The slots of its trainers, including those that are starting. */
  slots: string[]
  /** Device-milliseconds since this activation began. */
  counted: number
  /** Whether the job has started training. */
  begun: boolean
  unfit: string[]
  /** The slots that were refused recently, including those in `unfit`. */
  refused: string[]
}

/** A report that a channel of this generation broke, or that `trainer` cannot connect to the trainers in `unreachable`. */
export interface Complaint {
  generation: number
  trainer: string
  unreachable: string[]
  /** The trainers on other nodes that answered a probe with large packets. Trainers of 0.1.0 omit it. */
  reachable?: string[] | undefined
  /** The error of the last attempt. */
  reason: string
}

/**
 * The methods of a job's coordinator. It is a soft actor that runs next to the job actor and receives the trainers' heartbeats. If its node
 * dies, another node rebuilds it from heartbeats and the generation register. It also runs in a partition that has no quorum.
 */
export type CoordinatorCalls = {
  /** A trainer's heartbeat. */
  enrol(request: Heartbeat): HeartbeatReply
  /** A node reports that a trainer has exited. `reason` is set if it exited by itself, and `leaves` if the node is stopping too. */
  gone(request: { trainer: string; reason?: string; leaves?: boolean }): void
  /** A node reports that the data or device of this slot cannot run the job. */
  unfit(request: { slot: string; reason: string }): void
  complain(complaint: Complaint): void
  status(argument: null): CoordinatorStatus
}
