// The addresses and methods of the three actors that run jobs. `NodeAgent` registers their implementations.

import type { ActorType } from '../actors/index.ts'
import type { Priority, RelayAddress } from '../mesh/index.ts'
import type { Claim, ClaimReply } from './coordinator/parts.ts'
import type { WheelRequest } from './python/packages-core.ts'
import type { SpareKey, SpareRecipe } from './python/spare-core.ts'
import type { TakenSpare } from './python/spares.ts'
import type { Usage } from './queue/account-core.ts'
import type { Account, Restarts, Turn } from './queue/types.ts'
import type { Finding, Heartbeat, JobResult, PeerFailureReport, Progress } from './records.ts'
import type { AnyJobStatus, Division } from './types.ts'
import type { CheckpointRequest, LastCheckpoint, MirrorRequest, WorkerNotice } from './worker.ts'

/** The part of a job's durable state that changes. */
export interface JobSummary {
  /** A sequence number that increases with each change. */
  n: number
  account: Account
  /** The result, once the job has ended. */
  result?: JobResult
}

/** The methods of the job actor. It is a fenced actor that replicates a job's record, usage and result, so the job outlives any host. */
export type JobCalls = {
  /** Stores the job's record. A second record is ignored. */
  submit(record: Uint8Array): JobSummary
  /** Adds the device time that the coordinator has counted. */
  report(usage: Usage): JobSummary
  /** Ends the job. The first result is kept and returned. */
  end(result: JobResult): JobResult
  status(argument: null): JobSummary
  /** The actor's own timer. It announces the job again after a restart of the whole mesh. */
  look(argument: null): void
}

/** The coordinator's reply to a heartbeat. */
export interface HeartbeatReply {
  /** The latest group record, encoded, if it is newer than the trainer's. */
  group?: Uint8Array
  /** The members of this generation should pause between two steps, because the next one is due. */
  pause?: number
  /** With `pause`: the trainers that the next generation will add. */
  joiners?: { trainer: string; endpoints: string[] }[]
  /** For an asynchronous job that has started: its initial trainers. */
  founders?: string[]
  /** For an asynchronous job: the checkpoint that the initial trainers restart from, if any. */
  checkpoint?: string
  /** For an asynchronous job: every live trainer. One that `follows` only computes for the leader of its node. */
  peers?: { trainer: string; node: string; slot?: string; endpoints: string[]; follows?: true }[]
  /** The trainer's host was evicted. It may join again once it can exchange large packets with these trainers. */
  probe?: { trainer: string; endpoints: string[] }[]
  /** For an asynchronous job: the version of `founders`, `checkpoint` and `peers`. They are omitted if the trainer has this version. */
  version?: string
  /** For an asynchronous job: the highest step of any live trainer. */
  step?: number
  /** The number of the job's workers. */
  workers?: number
  /** For a script: its counts of restarts in earlier turns. */
  restarts?: Restarts
}

/** The state of a job as its coordinator sees it. */
export interface CoordinatorStatus
  extends Pick<
    AnyJobStatus,
    'state' | 'generation' | 'members' | 'samples' | 'loss' | 'testLoss' | 'accuracy' | 'score' | 'division' | 'samplesPerSecond'
  > {
  message: string
  progress: Progress
  /** The trainers that seem to hang, because a task of theirs is overdue. */
  overdue?: string[]
}

/** The devices that a coordinator uses, for usage accounting. */
export interface CoordinatorUsage {
  /** The slots of its trainers, including those that are starting. */
  slots: string[]
  /** Device-milliseconds since this activation began. */
  counted: number
  /** The milliseconds for which the job has held any devices since this activation began. */
  ran: number
  turn?: Turn
  /** How long the job last took to save and stop. */
  stopMs?: number
  restarts?: Restarts
  /** Whether the job has started training. */
  begun: boolean
  ineligible: string[]
  /** The slots that were refused recently, including those in `ineligible`. */
  refused: string[]
}

/**
 * The methods of a job's coordinator. It is a soft actor that runs next to the job actor and receives the trainers' heartbeats. If its node
 * dies, another node rebuilds it from heartbeats and the generation register. It also runs in a partition that has no quorum.
 *
 * `enrol`, `unfit` and `complain` are the wire names of `heartbeat`, `reportIneligible` and `reportPeerFailure`.
 */
export type CoordinatorCalls = {
  /** A trainer's heartbeat. */
  enrol(request: Heartbeat): HeartbeatReply
  /** A node reports that a trainer has exited. `reason` is set if it exited by itself, and `leaves` if the node is stopping too. */
  gone(request: { trainer: string; reason?: string; leaves?: boolean }): void
  /** A node reports that the data or device of this slot cannot run the job. */
  unfit(request: { slot: string; reason: string; certain?: boolean }): void
  /** A node reports an error in a step. It repeats the call until the job has ended, or the slot is to be left out. */
  raised(request: { slot: string; message: string; step: number; mayBeLocal: boolean }): { isLeftOut: boolean }
  /** A trainer reports a broken channel, or peers that it cannot reach. */
  complain(report: PeerFailureReport): void
  /** Returns the next part for a worker of a job that is divided into parts. */
  claim(claim: Claim): ClaimReply
  /** Publishes a worker's finding unless the job has one of that name, and returns the one that counts. */
  agree(request: Finding & { name: string }): Finding
  /** The node that has submitted a job of `mesh python` repeats what its script has divided. */
  divided(division: Division): void
  status(argument: null): CoordinatorStatus
}

/** The calls of a node's own actor. The actor is pinned to the node, and its key is the node's peer id. */
export type NodeCalls = {
  /** Returns the slots that the queue gives a job at present. */
  slots(request: { job: string }): string[]
  /**
   * Starts a trainer of `job` on `device`. If the model is split, it holds `part`.
   *
   * @throws OverloadedError if the device is leased, or NotFoundError if this node does not know the job or the device
   */
  start(request: { job: string; slot: string; device: string; part?: number }): void
  /** Stops the trainer in `slot`. With `leaves`, the trainer first hands over the state that no other trainer holds. */
  dismiss(request: { job: string; slot: string; leaves?: boolean }): void
  /** Issues a certificate for a trainer's key. Only the node's own trainers may call this. */
  certify(request: { job: string; slot: string; peer: string }): { mesh: string; certificate: Uint8Array }
  /** Verifies the certificate of a trainer's peer. Only the node's own trainers may call this. @throws AdmissionError */
  verify(request: { certificate: Uint8Array; peer: string }): void
  /**
   * Returns the relays through which `trainer` can be reached, those that the caller should connect to (or null), and the members that
   * are alive. Only the node's own trainers may call this.
   */
  relays(request: { trainer: string }): { relays: RelayAddress[]; own: RelayAddress[] | null; alive: string[] }
  /** Makes the trainer in `slot` stop and write a checkpoint. With `unlessBlocked`, it returns null if the trainer seems to hang. */
  checkpoint(request: { job: string; slot: string } & CheckpointRequest): LastCheckpoint | null
  /** Has the trainer in `slot` save its script's latest files, if it is the main one. Any node may call this. */
  saveFiles(request: { job: string; slot: string }): void
  /** Returns the size of the files that the trainer in `slot` is writing. */
  unfinishedBytes(request: { job: string; slot: string }): number
  /**
   * Returns the local paths of one of the job's checkpoints, and fetches it if necessary, or only the file of `part`. Only the node's own
   * trainers may call this.
   */
  locate(request: { job: string; checkpoint: string; part?: number }): { state: string; manifest: string }
  /** Returns where the trainer should write its own copy of a checkpoint (files/mirrors.ts), or null. Only its own trainers may call this. */
  beginMirror(request: { job: string } & MirrorRequest): string | null
  /** Says that the trainer has written that copy, or has failed to. Only its own trainers may call this. */
  endMirror(request: { job: string; checkpoint: string }): void
  /** Returns the names of a job's complete checkpoints on all nodes, newest first. Only the node's own trainers may call this. */
  checkpoints(request: { job: string }): string[]
  /**
   * Returns the local paths of the chain of a snapshot, or else of the newest one, and fetches them if necessary. Only the node's own
   * workers may call this.
   */
  snapshot(request: { job: string; id?: string; priority?: Priority; onlyArchives?: boolean; mayBeLost?: boolean }): string[]
  /** Like the coordinator's `agree`. Without a text, it returns the finding that this node knows. Only its own trainers may call this. */
  agree(request: { job: string; slot: string; name: string; text: string | null }): Finding | null
  /** Returns the trainer that leads a job's trainers on this node: the first to ask, until it exits. Only its own trainers may call this. */
  leader(request: { job: string; trainer: string }): string
  /** Returns whether an encoded generation belongs to the history that this node follows. Only its own trainers may call this. */
  accepts(group: Uint8Array): boolean
  /** Gives the trainer in `slot` the spare Python process of its device, if that fits. Only its own trainers may call this. */
  takeSpare(request: { job: string; slot: string; key: SpareKey }): TakenSpare
  /** Says how to start the next spare of that device. Only its own trainers may call this. */
  prepareSpare(request: { job: string; slot: string; recipe: SpareRecipe }): void
  /** Fetches wheels from other nodes, and returns their local paths by their names. Only the node's own workers may call this. */
  wheels(request: { job: string; request: WheelRequest }): Record<string, string>
  /** Offers wheels of this node's Python packages (see environments/wheel-exchange.ts). Any node may call this, and checks the answer. */
  packWheels(request: WheelRequest): unknown
  /** Returns false if this node is shutting down. Nodes that shut down use it to find out which nodes remain. */
  stays(argument: null): boolean
  /** Returns what the jobs that have workers on this node use. Any node may call this, and checks the answer. */
  resources(argument: null): unknown
  /** Measures how busy this node's machine is. Any node may call this, and checks the answer. */
  machine(argument: null): unknown
  /** Returns the Python stacks of a job's workers on this node. Any node may call this, and checks the answer. */
  stacks(request: { job: string }): unknown
  /** Delivers a notice from one of the node's own trainers. */
  notice(request: { job: string; slot: string; trainer: string; notice: WorkerNotice }): void
}

/** Addresses a job's actor. */
export const Job: ActorType<JobCalls> = { name: 'job' }

/** Addresses a job's coordinator. `crew` is its stored name, which all releases share. */
export const Coordinator: ActorType<CoordinatorCalls> = { name: 'crew' }

/** Addresses a node's own actor. */
export const Node: ActorType<NodeCalls> = { name: 'node' }
