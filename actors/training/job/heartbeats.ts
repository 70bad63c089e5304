import type { CoordinatorState } from './coordinator-core.ts'
import type { GroupMember, Progress } from './records.ts'

/** A trainer without news for this long is taken for lost, ms; a dead process or node is known much sooner. */
export const ENROLMENT_TTL = 6000
/** A fresh activation listens this long for trainers that already run before it starts others, ms. */
export const LISTEN = 1500

/** What a trainer says of itself, again and again. */
export interface Enrolment {
  member: GroupMember
  generation: number
  /** It stands still in every generation below this one. */
  fence: number
  progress: Progress
  ready: boolean
  /** When it was heard of first, and last. */
  first: number
  seen: number
  since: number
  /** When its step last changed. */
  steppedAt: number
  /** When it last made a step, computed or received data. */
  activeAt: number
  /** Whether it can probe other trainers, which those of 0.1.0 cannot. */
  probes: boolean
  /** It was dismissed, and is on its way out. */
  leaves: boolean
}

/** Whether all trainers of the group have enrolled with this activation. */
export function allEnrolled({ group, trainers }: CoordinatorState): boolean {
  return group?.members.every(m => trainers.has(m.trainer)) ?? false
}

/** Whether trainers that hold the job's state may have yet to enrol with this activation: their calls may still go to a node that has died. */
export function awaitsState(s: CoordinatorState, now: number): boolean {
  if (allEnrolled(s)) return false
  const heard = [...s.trainers.values()].some(e => e.generation > 0)
  return now < s.listenUntil + (heard ? 0 : ENROLMENT_TTL)
}
