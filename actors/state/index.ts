/**
 * @packageDocumentation
 *
 * Persistent actor state: its schema and versions, the patches that turns produce, durable timers, and the passivation store.
 *
 * @example
 * const kept = new StateTracker(1, undefined, { n: 0 })
 * kept.patch() // { version: 1, set: [['sn', …]], del: [] }
 */

export { openState } from './open-state.ts'
export { MAX_PATH_LENGTH, MAX_UNKNOWN_PATHS } from './parse-state.ts'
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
export { type CommitSource, prepareCommit } from './prepare-commit.ts'
export {
  type StandardSchema,
  type StateSpec,
  type VersionedState,
  validate,
  versioned
} from './schema.ts'
export { type Commit, decodeFields, fieldsOf, MAX_ENCODED_STATE, MAX_STATE, StateTracker, sameFields } from './state-tracker.ts'
export { TimerChanges } from './timer-changes.ts'
export { TimerNames } from './timer-names.ts'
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
  type TimerTurn,
  timerNames
} from './timers.ts'
