// The state, events and effects of the coordinator's state machine, which is in core.ts.

import type { ReplicaLayout } from '../queue/types.ts'
import type { AnyJobRecord, GroupMember, GroupRecord, Heartbeat, Progress } from '../records.ts'
import { createFailures } from './failures-core.ts'

/** A device that the plan has allocated to the job. */
export interface Slot {
  node: string
  device: string
  /** Whether its node last reported it as free. The node can still refuse it. */
  free: boolean
  /** It is set if the job itself holds the device. */
  isOwn?: true
  /** The device's memory in bytes, if it is known. */
  memory?: number
}

/** The devices that the job may use now. */
export interface Share {
  slots: Slot[]
  /** Every slot of the mesh that could run the job, whether or not it is in use. */
  fit: string[]
  /** What the job is waiting for, if it has no slots. */
  waits?: string
  /** Whether the job has trained, under any coordinator. */
  begun?: boolean
}

/** What the coordinator knows of a trainer from its heartbeats. */
export interface TrainerRecord {
  member: GroupMember
  generation: number
  /** The trainer is frozen in every generation below this one. */
  fence: number
  progress: Progress
  /** With a split model: the generation that applied or loaded the trainer's step, if it has a state. */
  origin?: number | undefined
  ready: boolean
  /** Whether it only computes for the leader of its node, and holds no state of an asynchronous job. */
  follows?: boolean | undefined
  /** Whether it waits between two steps for the next generation. It is undefined if the trainer cannot pause. */
  paused?: boolean | undefined
  /** Whether it has yet to get the state that its generation starts from. */
  lacksState?: boolean | undefined
  /** Whether it waits for the first generation of its script's next stage. */
  awaitsStage?: boolean | undefined
  /** Whether it installs packages, so that the job need not wait for it. */
  installs?: boolean | undefined
  /** The time of its first heartbeat. */
  first: number
  /** The time of its last heartbeat. */
  seen: number
  /** When it became ready. */
  since: number
  /** When its step last changed. */
  steppedAt: number
  /** When it last made a step, computed or received data. */
  activeAt: number
  /** Why it could not write a checkpoint now, if it could not. */
  cannotSave?: string | undefined
  round?: Heartbeat['round']
  waits?: Heartbeat['waits']
  /** Whether it has been asked to stop. */
  leaves: boolean
}

/** A trainer's report that data does not get through to other trainers. */
export interface Report {
  trainer: string
  unreachable: readonly string[]
  /** Trainers that it can reach. */
  reachable?: readonly string[] | undefined
}

/** The last eviction of a slot. */
export interface Eviction {
  node: string
  at: number
  /** The number of earlier evictions in a row. */
  repeats: number
  /** The nodes with which it could not exchange data. They are probed first. */
  partners: string[]
  /** Whether its trainer still has to pass its probes. */
  probation: boolean
}

/** The last step that a job was seen to make, and when. It spans generations, which may follow one another without any step. */
export interface Pace {
  step: number
  since: number
}

/** A job's trainers as its coordinator sees them. It is not replicated: a new coordinator rebuilds it from heartbeats and the register. */
export class CoordinatorState {
  record: AnyJobRecord
  /** Whether the job runs in generations. */
  synchronous: boolean
  /** Whether the first generation also waits for nodes that are slow to start their workers. */
  waitForSlowNodes = false
  /** It is set if the job's model is split into parts. */
  replica?: ReplicaLayout | undefined
  /** With a split model: the newest state that a heartbeat has reported. It tells how many steps are lost with all trainers. */
  reached = { origin: 0, step: 0 }
  /** Whether the workers wait for requests, so that they may make no steps. */
  idles?: boolean
  /** Whether the workers run a script, whose state is in its snapshots and cannot be handed from one worker to another. */
  runsScript = false
  /** Names the user's code that is at fault if the trainers wait for each other forever. */
  mayDeadlock?: string | undefined
  /** When the trainers last changed or reported a fault. Waiting is normal for a while after that. */
  disturbedAt: number
  /** Until this time a new coordinator only collects heartbeats, unless the live members of the group have all sent one. */
  listenUntil: number
  phase: 'waiting' | 'starting' | 'running' | 'paused' = 'starting'
  message = ''
  group: GroupRecord | undefined
  /** The initial trainers of an asynchronous job. */
  initial: string[] | undefined
  /** The trainers of an asynchronous job that were last reported in an event. */
  told: string[] | undefined
  /** The recent members that have ended because their nodes were stopped cleanly, or cannot run the job. */
  stopped?: Set<string>
  trainers = new Map<string, TrainerRecord>()
  /** The slots in which a trainer is starting. `since` is the time of the request or, once `started`, that of the process's start. */
  starting = new Map<string, { since: number; started: boolean; part?: number | undefined }>()
  /** The slots that were refused, each with the time at which it may be tried again. */
  refused = new Map<string, number>()
  /** The refused slots that cannot run the job. */
  ineligible = new Set<string>()
  /** Why each refused slot has failed the job, unless it was merely busy. The latest is last. */
  causes = new Map<string, string>()
  /** How often each slot was refused since its trainer last made progress. */
  refusals = new Map<string, number>()
  /** The slots that were evicted because data did not get through. */
  evictions = new Map<string, Eviction>()
  /** The reports that may lead to an eviction, by their senders. */
  reports = new Map<string, Report & { reason: string; at: number }>()
  /** The latest generation whose members are asked to pause between two steps. */
  pausing = 0
  failures = createFailures()
  /** The latest error that each node has had in a step. */
  errors = new Map<string, { step: number; at: number; isFirst: boolean }>()
  /** Stopped trainers, whose late heartbeats are ignored. */
  ended = new Set<string>()
  share: Share = { slots: [], fit: [] }
  /** Whether the trainers are writing a checkpoint and stopping, because the job was preempted. */
  requeueing = false
  alive: string[] = []
  /** The nodes that have announced that they left the mesh. */
  left: string[] = []
  /** The nodes of the group that are dead or have left. A node that is missing from `alive` may merely be unknown here. */
  gone: string[] = []
  proposing = false
  /** The earliest time for the next proposal. */
  notBefore = 0
  /** The first report of a broken channel in a generation. */
  peerFailure: { generation: number; at: number; reason?: string } | undefined
  pace: Pace

  constructor(record: AnyJobRecord, synchronous: boolean, listenUntil: number, now: number) {
    this.record = record
    this.synchronous = synchronous
    this.listenUntil = listenUntil
    this.disturbedAt = now
    this.pace = { step: 0, since: now }
  }
}

export type CoordinatorEvent =
  /** A trainer has sent a heartbeat. */
  | ({ type: 'heartbeat' } & Pick<
      Heartbeat,
      | 'member'
      | 'generation'
      | 'fence'
      | 'broken'
      | 'progress'
      | 'origin'
      | 'ready'
      | 'follows'
      | 'busy'
      | 'probed'
      | 'cannotSave'
      | 'paused'
      | 'lacksState'
      | 'round'
      | 'waits'
      | 'awaitsStage'
      | 'installs'
    >)
  /** A trainer has exited. `reason` is set if it exited by itself and is being restarted. */
  | { type: 'gone'; trainer: string; reason?: string | undefined; leaves?: boolean }
  /** The request to stop a trainer did not reach its node. */
  | { type: 'stayed'; trainer: string }
  /** A trainer reports a broken channel, or that it cannot connect to the trainers in `unreachable`. */
  | ({ type: 'peerFailure'; generation: number; reason?: string } & Partial<Report>)
  | { type: 'view'; alive: string[]; left?: string[]; gone?: string[]; share: Share }
  /** A node did not start a trainer. `ineligible` means that its data or device cannot run the job, and `certain` that it never will. */
  | { type: 'refused'; slot: string; reason: string; ineligible: boolean; certain?: boolean }
  | { type: 'decided'; group: GroupRecord }
  /** This node has learned of a generation that was decided without it. */
  | { type: 'learned'; group: GroupRecord }
  | { type: 'undecided'; missing: string[]; message: string }
  /** A node has started the requested trainer process. */
  | { type: 'started'; slot: string }
  /** The trainers in these slots have stopped after a preemption. */
  | { type: 'requeued'; slots: readonly string[] }
  | { type: 'tick' }

export type CoordinatorEffect =
  | { type: 'start'; node: string; slot: string; device: string; part?: number }
  | { type: 'dismiss'; node: string; slot: string; trainer: string }
  /** Writes a checkpoint and stops all trainers. The event `requeued` follows. */
  | { type: 'requeue'; waits: string }
  /** With a split model, `spare` lists the other live trainers, whose state the members may need. */
  | { type: 'propose'; generation: number; voters: string[]; members: GroupMember[]; spare?: GroupMember[]; reason: string }
  /** Reports that the trainers of an asynchronous job have changed, which needs no vote. */
  | { type: 'members'; members: GroupMember[]; reason: string }
  | { type: 'fail'; message: string }
  | { type: 'warn'; message: string }
  | { type: 'phase'; phase: CoordinatorState['phase']; message: string; missing: string[] }
