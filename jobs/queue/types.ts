/**
 * The inputs and outputs of the scheduler. No node owns the queue. Every job's coordinator evaluates the same pure function
 * (`plan-core.ts`) over the replicated jobs, accounts and leases, and the node that owns a device grants or refuses its lease.
 */
import { z } from 'zod'
import { MAX_TRAINERS } from '../../common/index.ts'

const time = z.number().nonnegative().max(Number.MAX_SAFE_INTEGER)

/**
 * When a job saves its work:
 * - `on request`: whenever it is asked to stop, so that it loses nothing.
 * - `by itself`: at times of its own, so that it loses what it has done since.
 * - `never`: it begins from the start each time.
 */
export type Saving = 'on request' | 'by itself' | 'never'

/** A job's current turn. All times count the milliseconds for which the job has held devices in this turn. */
export const turnSchema = z.object({
  /** `unsaved` if the job would lose work by stopping now. Otherwise `over` if it has worked long enough for a restart to be cheap. */
  state: z.enum(['unsaved', 'saved', 'over']),
  heldMs: time,
  /** When the job had finished starting. */
  launchMs: time.optional(),
  /** When the turn is over, once its overhead has been measured. */
  lengthMs: time.optional(),
  /** For a job that saves by itself: the times of its first saves, and the time and the id of its latest. */
  saves: z.array(time).max(8),
  savedMs: time.optional(),
  saveId: z.number().optional()
})

export type Turn = z.infer<typeof turnSchema>

/** How often a script has been restarted, and how often that was because it had failed. */
export const restartsSchema = z.object({
  restarts: time,
  failures: time,
  /** The numbers of ranks with which it has run, beginning with the first, and those with which it has failed at its start. */
  sizes: z.object({ working: z.array(time).max(4096), failing: z.array(time).max(4096) }).optional(),
  /** The number of ranks with which it has last saved, if it has run with more before. */
  shrunkTo: time.optional()
})

export type Restarts = z.infer<typeof restartsSchema>

/** A job's usage account, which the job's actor stores. */
export const accountSchema = z.object({
  /** `blocked` means that the job could not run even if all devices were free. */
  phase: z.enum(['blocked', 'waiting', 'running']),
  /** When the job entered this phase, in milliseconds since 1970. */
  since: time,
  /** The priority with which the job started to run, including aging. */
  granted: z.number(),
  /** The fair-queueing tag: the device-milliseconds used, counted from the floor at the job's arrival. The smallest tag runs first. */
  tag: time,
  /** The total device-milliseconds that the job has used. */
  used: time,
  /** The device-milliseconds used, fading with a half-life, as of the time `at`. */
  recent: z.object({ used: time, at: time }).optional(),
  /** How often the job was given devices. */
  turns: time,
  /** How often the job had to release all of its devices. */
  preempted: time,
  /** Whether the job has ever trained. If so, it may continue with fewer trainers when the mesh has lost devices. */
  begun: z.boolean(),
  /** The slots that are ineligible for the job, because their data or device is unsuitable. `unfit` is the stored name. */
  unfit: z.array(z.string().max(256)).max(MAX_TRAINERS),
  /** The number of devices that the job holds. */
  devices: time.default(0),
  /** The milliseconds for which the job has held any devices. */
  ran: time.default(0),
  /** It is set while the job holds devices. */
  turn: turnSchema.optional(),
  /** How long the job took to save and stop when it was last preempted. */
  stopMs: time.optional(),
  restarts: restartsSchema.optional()
})

export type Account = z.infer<typeof accountSchema>

/** Asks for whole nodes: from `min` to `max` of them, each with this many devices, or with all that it has. */
export interface NodeLayout {
  min: number
  max: number
  devices: number | 'all'
}

/** Asks for devices in groups, each of which holds one replica of a model that is split into `parts`. */
export interface ReplicaLayout {
  parts: number
  /** Whether the devices of a replica must be on one node and of one kind. */
  oneNode: boolean
  /** Whether they must be of one kind, on any nodes. */
  oneKind?: boolean
}

/** Returns a name that is equal for two slots, such as `NODE/gpu:0` and `NODE/gpu:1`, if they may belong to the same replica. */
export function domainOf({ oneNode, oneKind }: ReplicaLayout, slot: string): string {
  if (oneKind) return slot.slice(slot.indexOf('/') + 1).replace(/:\d+$/, '')
  return oneNode ? slot.replace(/:\d+$/, '') : ''
}

/** The planner's view of a job. */
export interface QueuedJob {
  job: string
  priority: number
  /** The minimum and maximum number of trainers. */
  min: number
  max: number
  /** Set if the job gets its slots node by node. It then never runs on fewer nodes than its minimum. */
  nodes?: NodeLayout | undefined
  /** Set if the job gets its slots replica by replica. */
  replica?: ReplicaLayout | undefined
  /** The labels that a node must have. */
  where: Record<string, string>
  /** The names of the nodes that the job does not use. */
  exclude?: readonly string[] | undefined
  /** The features that a node's release must support. */
  requires?: readonly string[] | undefined
  /** The node whose free slots the job takes first. */
  home?: string | undefined
  /** The slot that it takes before those. */
  firstSlot?: string | undefined
  /** Milliseconds since 1970. */
  submitted: number
  /** The job's time slice in milliseconds. */
  slice: number
  /** It is absent while the mesh has a node that plans without turns. The job then keeps no slots against its rank. */
  saving?: Saving | undefined
  /** The job's owner, and the recent usage of all of that person's jobs. Jobs without one count as those of one person. */
  owner?: { name: string; usage: number } | undefined
  /** The slots that cannot run the job at the moment. */
  ineligible?: readonly string[]
  account: Omit<Account, 'unfit'>
  /** A `blocked` job waits for a dependency. An `ending` job keeps its slots until it has ended. */
  state: 'ready' | 'blocked' | 'ending'
}

/** A device that can host one trainer. */
export interface QueueSlot {
  /** `NODE/DEVICE`. */
  name: string
  node: string
  device: string
  labels: Record<string, string>
  /** The names of its node. */
  hosts?: readonly string[]
  /** The device's memory in bytes, if it is known. */
  memory?: number
  /** The features that its node's release supports. */
  features?: readonly string[]
  /** Whether it is a GPU that only PyTorch can use. */
  pytorchOnly?: boolean
  /** The job whose trainer holds the slot, or `''` if something else holds it. It is absent if the slot is free. */
  holder?: string
  /** Whether an actor or a program has leased the slot, which it may keep indefinitely. */
  aside?: boolean
  /** Whether it is set aside because a program outside the mesh has filled its memory. */
  filled?: boolean
  /** Whether a job has just released the slot. It is free as soon as the trainer has exited. */
  releasing?: boolean
  /** Set if its node is drained. It says when its holder has to leave, and no other job may take it. */
  drained?: 'when saved' | 'now'
  /** Whether its node cannot write to its state folder. Its holder stays, but no other job could start there. */
  unwritable?: boolean
}

/** One job's part of the plan. */
export interface Allocation {
  /** The slots that the job should use now. It takes those that are free, and releases any others that it holds. */
  slots: string[]
  /** A message that explains what the job waits for, if it has no slots. */
  waits?: string
  /** Whether the job could run if other jobs released their slots. */
  runnable: boolean
}

/** The allocation of slots to all jobs. */
export interface Plan {
  jobs: Map<string, Allocation>
  /** The starting tag for a new job, which is the smallest tag of the runnable jobs. */
  floor: number
}

/** Returns the account of a job that has not reported any usage yet. */
export function freshAccount(submitted: number): Account {
  return {
    phase: 'blocked',
    since: submitted,
    granted: 0,
    tag: 0,
    used: 0,
    devices: 0,
    ran: 0,
    turns: 0,
    preempted: 0,
    begun: false,
    unfit: []
  }
}

/** The holder of a worker's lease is this prefix followed by the job's id. */
export const HOLDER_PREFIX = 'job '

/** Returns the holder name for the lease of one of `job`'s workers. */
export function holderOf(job: string): string {
  return HOLDER_PREFIX + job
}
