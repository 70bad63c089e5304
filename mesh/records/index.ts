/**
 * @packageDocumentation
 *
 * Replicates small values that every member needs, such as node capabilities, jobs and revocations. A record is signed and has a version
 * and an expiry, and every node stores the newest version of each (kind, key). Changes are pushed immediately. Anti-entropy repairs lost
 * pushes: about every two seconds, each node compares digests with a random member.
 *
 * @example
 * import type { Records } from './mesh/records/index.ts'
 * function announce(records: Records) {
 *   records.define('motto', { owner: 'any' })
 *   records.on('motto', record => console.log(record.author, new TextDecoder().decode(record.payload)))
 *   records.put('motto', 'today', new TextEncoder().encode('no driver'), { ttl: 60_000 })
 * }
 */
export { MAX_TTL_MS, type MeshRecord } from './record.ts'
export { Records, type RecordsInit } from './records.ts'
export type { KindRule, Ownership } from './store.ts'
