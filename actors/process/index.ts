/**
 * @packageDocumentation
 *
 * Runs actors in their own processes: the supervisor in the node, the entry point in the child, and the calls between them.
 *
 * @example
 * serve(({ key }) => ({ calls: { hello: () => `I am ${key}` } }))
 */
export { type ActorCall, type ActorProcess, CALL_LIMITS, type ProcessInit } from './messages.ts'
export { type ProcessContext, serve } from './process-entry.ts'
export { ProcessHost, type StartedProcess } from './process-host.ts'
export { Processes, type SpawnOptions } from './processes.ts'
