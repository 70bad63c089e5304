import type { GroupMember } from '../records.ts'
import type { CoordinatorState, Pace, TrainerRecord } from './state.ts'

/** A job has stalled when none of its trainers has computed or received anything for this long. */
const STALLED_AFTER_MS = 5000
/** A step, an evaluation or a checkpoint may take long, so a trainer that is still busy is only mentioned after this long. */
const SLOW_AFTER_MS = 300_000
/** A stall of this length is a deadlock. By then the trainers would have reported a broken or silent connection. */
const DEADLOCKED_AFTER_MS = 60_000

/**
 * Returns the status message of a running job that makes no steps although its trainers send heartbeats, or '' if it makes progress. The
 * message stays the same while the stall lasts, so that it is printed once.
 */
export function stallMessage(
  pace: Pace,
  members: readonly GroupMember[],
  trainers: ReadonlyMap<string, TrainerRecord>,
  now: number
): string {
  const records = members.flatMap(member => trainers.get(member.trainer) ?? [])
  const step = Math.max(0, ...records.map(e => e.progress.step))
  if (step !== pace.step) Object.assign(pace, { step, since: now })
  // Heartbeats that have stopped are a matter for the failure detector, so only what the trainers last reported counts here.
  const busy = records.filter(e => e.seen - e.activeAt < STALLED_AFTER_MS)
  const stalled = busy.length === 0 && step > 0 && now - pace.since >= STALLED_AFTER_MS
  if (stalled) return `stalled after step ${step}: the trainers are waiting for each other and no data is arriving`
  const lastStepAt = Math.max(pace.since, ...records.map(e => e.steppedAt))
  if (now - lastStepAt < SLOW_AFTER_MS) return ''
  const nodes = [...new Set((busy.length > 0 ? busy : records).map(e => e.member.node))].join(', ')
  return `no step after step ${step} for 5 minutes: a trainer has hung, its steps are slow, or its connections keep breaking; check the trainers on ${nodes}`
}

/** Returns why a running job fails if the user's code has left all of its trainers waiting, and otherwise undefined. */
export function deadlockMessage({ mayDeadlock, trainers, pace, disturbedAt }: CoordinatorState, now: number): string | undefined {
  if (mayDeadlock === undefined || trainers.size === 0) return undefined
  const activeAt = Math.max(pace.since, disturbedAt, ...[...trainers.values()].map(e => e.activeAt))
  if (now - activeAt < DEADLOCKED_AFTER_MS) return undefined
  return (
    `${mayDeadlock} is deadlocked after step ${pace.step}: no trainer has computed or received anything for ${DEADLOCKED_AFTER_MS / 1000} s; ` +
    "look for a transfer that only one side starts, or a missing 'compute'"
  )
}
