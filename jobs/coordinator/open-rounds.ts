import type { GroupRecord } from '../records.ts'
import type { GroupChange } from './members.ts'
import type { CoordinatorState } from './state.ts'

/**
 * Holds back the planned part of a change, its joins and releases, while a member has local steps that the others lack, and asks the
 * members to end their round. Lost members are removed at once, because the round cannot end with them.
 *
 * The ranks undo a round instead of ending it if the model is split, or if a plug-in neither uses `rounds()` nor declares
 * `endsRounds`. They also undo it if a failure finds them in different rounds, or with `--worker node` the trainers
 * of one node at different steps, and if a stop waits for the end of the round without progress for 150 s, or 30 s if the nodes shut down.
 * A node that leaves counts as failed if the end of the round makes no progress for 14 s, or takes 8 s after a signal.
 */
export function afterRound(s: CoordinatorState, group: GroupRecord, change: GroupChange): GroupChange {
  const live = group.members.flatMap(member => s.trainers.get(member.trainer) ?? [])
  const isOpen = live.some(({ round, generation }) => round === 'open' || (round === 'closed' && generation < group.generation))
  if (!isOpen) return change
  if (change.joined + change.released > 0) s.pausing = group.generation
  const members = group.members.filter(member => !change.lost.includes(member))
  return { members, lost: change.lost, released: 0, joined: 0, changed: change.lost.length > 0 }
}
