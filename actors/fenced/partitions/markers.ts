// Fields that the runtime adds to a stored state. Their names differ from those of state fields and timers, and actors never see them.
import type { Patch, PersistentState } from '../../state/index.ts'

/** In a partition: the actor has a run loop, and must be woken whenever it has no activation. */
export const LOOP = 'loop'
/** In a partition: the state is a copy from a migration that has not been committed yet. */
export const PROVISIONAL = 'provisional'
/** In an actor with its own record: its state has moved into its partition. */
export const MIGRATED = 'migrated'

/** The value of each of these fields, which is `true` in CBOR. */
export const MARK = Uint8Array.of(0xf5)

/** Returns the patch that adds or removes a marker. */
export function marking(state: PersistentState | undefined, marker: string, present: boolean): Patch {
  return { version: state?.version ?? 1, set: present ? [[marker, MARK]] : [], del: present ? [] : [marker] }
}

export function isEmpty(state: PersistentState | undefined): boolean {
  return state === undefined || state.fields.size === 0
}
