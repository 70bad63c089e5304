import type { CoordinatorState } from './state.ts'

/** A trainer without a heartbeat for this long counts as lost. A dead process or node is detected much sooner. */
export const HEARTBEAT_TIMEOUT_MS = 6000
/** A new coordinator waits this long for the heartbeats of running trainers before it starts others. */
export const LISTEN_MS = 1500

/** Whether every member of the group has sent a heartbeat to this coordinator. */
function heardFromAll({ group, trainers }: CoordinatorState): boolean {
  return group?.members.every(m => trainers.has(m.trainer)) ?? false
}

/** Whether a new coordinator still waits for heartbeats. It does not wait for trainers whose nodes are known to be gone. */
export function isListening({ group, trainers, gone, ended, listenUntil }: CoordinatorState, now: number): boolean {
  const expected = group?.members.filter(m => !gone.includes(m.node)) ?? []
  // A healthy trainer that is left out would lose its local steps, so it gets as much time as under the previous coordinator.
  const hasLocalSteps = [...trainers.values()].some(e => e.round === 'open')
  const isSilent = expected.some(m => !trainers.has(m.trainer) && !ended.has(m.trainer))
  if (hasLocalSteps && isSilent) return now < listenUntil + HEARTBEAT_TIMEOUT_MS
  return now < listenUntil && (expected.length === 0 || expected.some(m => !trainers.has(m.trainer)))
}

/** Whether a trainer that holds the model state may still appear. Its heartbeats may be going to a coordinator that has died. */
export function awaitsState(s: CoordinatorState, now: number): boolean {
  if (heardFromAll(s)) return false
  const heard = [...s.trainers.values()].some(e => e.generation > 0)
  return now < s.listenUntil + (heard ? 0 : HEARTBEAT_TIMEOUT_MS)
}
