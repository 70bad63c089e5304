import type { Usage } from '../queue/account-core.ts'
import type { Account } from '../queue/types.ts'
import type { JobState as PublicState } from '../service-types.ts'
import type { Heartbeat, JobResult, Progress } from './records.ts'

/** What is kept of a job besides its record. */
export interface Standing {
  /** Rises with each change. */
  n: number
  account: Account
  /** How it ended, if it has. */
  result?: JobResult
}

/**
 * Calls of a job: a fenced actor whose state a majority of nodes keeps, so that the job outlives any host. It keeps what the job is, what
 * it has used, and how it ended; those are decided once.
 */
export type JobCalls = {
  /** Takes the job up. The first record stays. */
  submit(record: Uint8Array): Standing
  /** Books what the crew has used. */
  report(usage: Usage): Standing
  /** The job is over. The first word stays and is the answer. */
  end(result: JobResult): JobResult
  status(argument: null): Standing
  /** Its own timer: makes the job known again where a whole mesh was restarted. */
  look(argument: null): void
}

/** What a crew answers. */
export interface HeartbeatReply {
  /** The latest record it knows, encoded, when it is newer than the trainer's. */
  group?: Uint8Array
  /** Asynchronous jobs: the trainers that began together, once the job has begun. */
  founders?: string[]
  /** Asynchronous jobs: the checkpoint that founders begin from, when it is not where the job began. */
  checkpoint?: string
  /** Asynchronous jobs: every live trainer. */
  peers?: { trainer: string; node?: string; endpoints: string[] }[]
  /** The trainer's host was evicted. It may join again once it can exchange large packets with these trainers. */
  probe?: { trainer: string; endpoints: string[] }[]
  /** Asynchronous jobs: the version of all this, which is left out where it is what the trainer has named. */
  version?: string
  /** Asynchronous jobs: steps of the live trainer that is furthest. */
  step?: number
}

/** How a job's trainers stand, as its crew knows. */
export interface CoordinatorStatus {
  state: PublicState
  message: string
  generation: number
  members: { trainer: string; peer: string }[]
  progress: Progress
  /** Committed so far, over all epochs. */
  samples: number
  /** Mean over the trainers, each of which told that of its last step. */
  loss?: number
  /** Of the last evaluation. */
  accuracy?: number
  /** Of all trainers together. */
  samplesPerSecond?: number
}

/** What a crew has used, for its job's account. */
export interface CoordinatorUsage {
  /** Slots of its trainers, those that are being started among them. */
  slots: string[]
  /** Device-milliseconds since this activation began. */
  counted: number
  /** Whether the job has a state of its own by now. */
  begun: boolean
  unfit: string[]
  /** Slots that were refused a moment ago, those among them. */
  refused: string[]
}

/** A channel inside this generation broke, or `trainer` gets none to those it names. */
export interface Complaint {
  generation: number
  trainer: string
  unreachable: string[]
  /** The trainers on other nodes that answered a probe with large packets. Trainers of 0.1.0 omit it. */
  reachable?: string[] | undefined
  /** What its last attempt ended with. */
  reason: string
}

/**
 * Calls of a job's crew: a soft actor near its job, to which trainers enrol themselves; one activation a mesh, rebuilt elsewhere from
 * enrolments and the register when its node dies. It goes on in a part of the mesh that has no majority.
 */
export type CoordinatorCalls = {
  enrol(request: Heartbeat): HeartbeatReply
  /** A supervisor saw this trainer's process end; by itself, where there is a reason. `leaves`: its node ends, too. */
  gone(request: { trainer: string; reason?: string; leaves?: boolean }): void
  /** The data or device behind this slot is not what the job needs. */
  unfit(request: { slot: string; reason: string }): void
  complain(complaint: Complaint): void
  status(argument: null): CoordinatorStatus
}
