/**
 * @packageDocumentation
 *
 * Persistent actor state: its schema and versions, the patches that turns produce, durable timers, and the passivation store.
 *
 * @example
 * const kept = new StateTracker(1, undefined, { n: 0 })
 * kept.commit({ n: 1 }, kept.changes({ n: 1 }))
 * kept.patch() // { version: 1, set: [['sn', …]], del: [] }
 */

export { MAX_PATH_LENGTH, MAX_UNKNOWN_PATHS, openState } from './open-state.ts'
export { PassivationStore } from './passivation-store.ts'
export {
  applyPatch,
  decodePatch,
  decodeState,
  encodePatch,
  encodeState,
  mergePatches,
  type Patch,
  type PersistentState,
  patchOf
} from './patches.ts'
export {
  describeIssue,
  type StandardResult,
  type StandardSchema,
  type StateSpec,
  type VersionedState,
  validate,
  versioned
} from './schema.ts'
export { decodeFields, fieldsOf, MAX_ENCODED_STATE, MAX_STATE, StateTracker, sameFields } from './state-tracker.ts'
export { TimerChanges } from './timer-changes.ts'
export {
  decodeTimers,
  encodeTimer,
  type FiredTimer,
  isTimer,
  listTimers,
  MAX_TIMERS,
  nextTimer,
  splitTimers,
  type TimerChange,
  Timers,
  type TimerTurn
} from './timers.ts'
