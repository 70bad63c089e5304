/**
 * What the queue of a mesh decides on. No node keeps the queue: every job's crew decides by the same pure function (`plan-core.ts`)
 * over the jobs, accounts and leases that all nodes have been told of, and owners of devices admit or refuse.
 */
import { z } from 'zod'
import { MAX_TRAINERS } from '../../../common/index.ts'

const time = z.number().nonnegative().max(Number.MAX_SAFE_INTEGER)

/** What is kept of a job's place in the queue, by its job actor. */
export const accountSchema = z.object({
  /** `blocked`: it may not run yet, whatever is free. */
  phase: z.enum(['blocked', 'waiting', 'running']),
  /** Since when it is in its phase, ms since 1970. */
  since: time,
  /** Priority with which it began to run, ageing included. */
  granted: z.number(),
  /** Device-milliseconds that it has used, counted from where the others stood when it came: the least goes first. */
  tag: time,
  /** Device-milliseconds that it has used in all. */
  used: time,
  /** How often it was given devices. */
  turns: time,
  /** How often it had to give them all back. */
  preempted: time,
  /** Whether it ever trained: it may then go on with fewer trainers where the mesh has lost devices. */
  begun: z.boolean(),
  /** Slots that cannot serve it: their data or device is not what it needs. */
  unfit: z.array(z.string().max(256)).max(MAX_TRAINERS)
})

export type Account = z.infer<typeof accountSchema>

/** A job as the plan sees it. */
export interface QueuedJob {
  job: string
  priority: number
  /** Trainers that it needs to run, and that it can use. */
  min: number
  max: number
  /** Labels that a node must carry. */
  where: Record<string, string>
  /** The features that a node's release must support. */
  requires?: readonly string[] | undefined
  /** Milliseconds since 1970. */
  submitted: number
  /** Milliseconds that a turn lasts at the least. */
  slice: number
  account: Account
  /** `blocked`: a job before it has not ended. `ending`: it keeps what it holds until it has ended. */
  state: 'ready' | 'blocked' | 'ending'
}

/** One device that can hold a trainer. */
export interface QueueSlot {
  /** `NODE/DEVICE`. */
  name: string
  node: string
  device: string
  labels: Record<string, string>
  /** The features that its node's release supports. */
  features?: readonly string[]
  /** The job whose trainer holds it, or `''` where anything else does. */
  holder?: string
  /** An actor or a program has it, for as long as it likes. */
  aside?: boolean
  /** A job has just let go of it: it is free as soon as its trainer has ended. */
  releasing?: boolean
}

/** What the plan says of one job. */
export interface Allotment {
  /** Slots that it should use now; it takes those that are free, and gives back all others. */
  slots: string[]
  /** What it waits for, where it has none. */
  waits?: string
  /** Whether nothing but other jobs' shares keeps it from running. */
  runnable: boolean
}

/** What the plan says. */
export interface Plan {
  jobs: Map<string, Allotment>
  /** Where a job that comes now begins to count: the least tag of those that run, or could. */
  floor: number
}

/** The account of a job of which nothing is known yet. */
export function freshAccount(submitted: number): Account {
  return { phase: 'blocked', since: submitted, granted: 0, tag: 0, used: 0, turns: 0, preempted: 0, begun: false, unfit: [] }
}
