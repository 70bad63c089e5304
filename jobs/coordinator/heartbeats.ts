import type { GroupMember } from '../records.ts'
import { allocatedSlots } from './members.ts'
import type { CoordinatorState } from './state.ts'

/** A trainer without a heartbeat for this long counts as lost. A dead process or node is detected much sooner. */
export const HEARTBEAT_TIMEOUT_MS = 6000
/** A new coordinator waits this long for the heartbeats of running trainers before it starts others. */
export const LISTEN_MS = 1500

/** Whether every member of the group has sent a heartbeat to this coordinator. */
function heardFromAll({ group, trainers }: CoordinatorState): boolean {
  return group?.members.every(m => trainers.has(m.trainer)) ?? false
}

/** Whether the member's node is alive and its device is in use, by no trainer that this coordinator has heard from. */
function seemsToRun(s: CoordinatorState, { node, slot }: GroupMember): boolean {
  const isInUse = allocatedSlots(s).get(slot)?.free === false && s.alive.includes(node)
  return isInUse && ![...s.trainers.values()].some(e => e.member.slot === slot)
}

/** Whether a new coordinator still waits for heartbeats. It does not wait for trainers whose nodes are known to be gone. */
export function isListening(s: CoordinatorState, now: number): boolean {
  const { group, trainers, gone, ended, listenUntil } = s
  if (now >= listenUntil + HEARTBEAT_TIMEOUT_MS) return false
  const expected = group?.members.filter(m => !gone.includes(m.node)) ?? []
  const silent = expected.filter(m => !trainers.has(m.trainer) && !ended.has(m.trainer))
  // A healthy trainer may still wait for the previous coordinator's reply. If it were left out, it would lose its local steps, restart its
  // script and copy the state, so it gets as much time as under that coordinator.
  const hasLocalSteps = [...trainers.values()].some(e => e.round === 'open')
  if (silent.some(m => hasLocalSteps || seemsToRun(s, m))) return true
  return now < listenUntil && (expected.length === 0 || expected.some(m => !trainers.has(m.trainer)))
}

/**
 * Whether a trainer that holds the model state may still appear. Its heartbeats may be going to a coordinator that has died. Only for that
 * long does the queue leave a silent trainer's device in the job's share, so this must hold while {@link isListening} does.
 */
export function awaitsState(s: CoordinatorState, now: number): boolean {
  if (heardFromAll(s)) return false
  const heard = [...s.trainers.values()].some(e => e.generation > 0)
  return isListening(s, now) || now < s.listenUntil + (heard ? 0 : HEARTBEAT_TIMEOUT_MS)
}
