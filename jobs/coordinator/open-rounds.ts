import type { GroupRecord } from '../records.ts'
import type { GroupChange } from './members.ts'
import type { CoordinatorState } from './state.ts'

/**
 * Holds back the planned part of a change, its joins and releases, while a member has local steps that the others lack, and asks the
 * members to end their round. Lost members are removed at once, because the round cannot end with them.
 */
export function afterRound(s: CoordinatorState, group: GroupRecord, change: GroupChange): GroupChange {
  const live = group.members.flatMap(member => s.trainers.get(member.trainer) ?? [])
  const isOpen = live.some(({ round, generation }) => round === 'open' || (round === 'closed' && generation < group.generation))
  if (!isOpen) return change
  if (change.joined + change.released > 0) s.pausing = group.generation
  const members = group.members.filter(member => !change.lost.includes(member))
  return { members, lost: change.lost, released: 0, joined: 0, changed: change.lost.length > 0 }
}
