/**
 * @packageDocumentation
 *
 * A node's state folder, which persists its identity, its consensus promises and its known peers. One process at a time holds the folder,
 * through a kernel lock that is released when the process exits. A value is on disk when `put` returns.
 *
 * @example
 * import { openState } from './mesh/state/index.ts'
 * const state = openState('/var/lib/gradmesh/node')
 * const kv = state.kv('notes')
 * kv.put('greeting', new TextEncoder().encode('hello'))
 * console.log(state.boot, kv.get('greeting'))
 * state.close()
 */
export { DamagedStateError, HOW_TO_REJOIN, STATE_FILE } from './damage.ts'
export { type FirstFree, isStateFolder, openFirstFree, openState, type State, stateBase } from './folder.ts'
export type { Mark } from './history.ts'
export { inspectState } from './inspect.ts'
export { makeFolder } from './make-folder.ts'
export type { KeyValue } from './store.ts'
export { whyUnwritable } from './writable.ts'
