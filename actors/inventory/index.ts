/**
 * @packageDocumentation
 *
 * Lists, exports and imports the actors of a whole mesh, including the passivated ones, without running their code.
 *
 * @example
 * const { actors, next } = await runtime.inventory.list({ prefix: 'counter/', limit: 100 })
 * for await (const entry of runtime.inventory.export({ prefix: 'counter/' })) await other.inventory.import([entry])
 */
export type { ActorEntry, ActorPage, ActorStorage, ExportedActor, ImportOptions, ImportResult, ListOptions } from './entry.ts'
export { decodeEntry, encodeEntry, entrySchema } from './entry.ts'
export { Inventory } from './inventory.ts'
