// A vote interrupts the step in progress. A change that can wait therefore has the trainers pause between two steps first.
import type { GroupRecord } from '../records.ts'
import { type GroupChange, isAllocated } from './members.ts'
import type { CoordinatorState, TrainerRecord } from './state.ts'

/** A trainer that is ready waits at most this long for those that are still loading, so that one generation admits all of them. */
const GATHER_MS = 3000
/** A further generation holds up every member, so a large group is worth a longer wait. */
const GATHER_MS_PER_MEMBER = 250
const MAX_GATHER_MS = 30_000
/** A further voter waits at most this long for a trainer that is loading, whose generation would bring that voter anyway. */
const LOADING_MS = 60_000

/** Returns the trainers that are to become members, including those that are still loading. */
export function joinersOf(s: CoordinatorState, group: GroupRecord): TrainerRecord[] {
  const members = new Set(group.members.map(m => m.trainer))
  return [...s.trainers.values()].filter(e => !members.has(e.member.trainer) && isAllocated(s, e.member.slot))
}

export function expectsJoiner(s: CoordinatorState, group: GroupRecord, now: number): boolean {
  return joinersOf(s, group).some(e => now - e.first < LOADING_MS)
}

/** Whether all members can pause. Those of some strategies cannot, and one that must release its device may not. */
export function canPause(s: CoordinatorState, { members }: GroupRecord): boolean {
  return members.every(({ trainer, slot }) => s.trainers.get(trainer)?.paused !== undefined && isAllocated(s, slot))
}

/** Whether all members wait between two steps. Only a new generation ends that, even if the reason for it has gone. */
export function hasPaused({ trainers, pausing }: CoordinatorState, { members, generation }: GroupRecord): boolean {
  return members.every(({ trainer }) => {
    const e = trainers.get(trainer)
    // Trainers with local steps also close their round by themselves, when they stop or finish.
    return e?.generation === generation && (e.paused === true || (e.round === 'closed' && pausing === generation))
  })
}

/** Returns whether the vote on a change has to wait. If it does, the members are asked to pause once the joiners have gathered. */
export function awaitsPause(s: CoordinatorState, group: GroupRecord, { lost, released, joined }: GroupChange, now: number): boolean {
  if (joined === 0 || lost.length + released > 0 || !canPause(s, group)) return false
  const joiners = joinersOf(s, group)
  const areAllReady = s.starting.size === 0 && joiners.every(e => e.ready)
  const gatherMs = Math.min(MAX_GATHER_MS, Math.max(GATHER_MS, GATHER_MS_PER_MEMBER * group.members.length))
  if (areAllReady || joiners.some(e => e.ready && now - e.since >= gatherMs)) s.pausing = group.generation
  return true
}
