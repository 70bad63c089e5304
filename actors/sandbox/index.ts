/**
 * @packageDocumentation
 *
 * Runs deployed actors in sandbox processes. Node's permission model confines each process, the node validates everything that arrives on
 * its pipe, and a watchdog enforces its resource limits. `entry.ts` and its imports run inside the process; the rest runs in the node.
 *
 * @example
 * const sandbox = new Sandbox({ name, bundle, assets, scratch, limits: defaultLimits, self, clock, logger, onLine })
 * console.log(await sandbox.describe())
 * await sandbox.stop()
 */
export { writeAssets } from './assets.ts'
export { SandboxBehaviour } from './behaviour.ts'
export { type Described, type LogRequest, type Traits, traitsSchema } from './checks.ts'
export { noGrants, usablePaths } from './grants.ts'
export { gaps } from './launch.ts'
export { Sandbox } from './sandbox.ts'
export { emptyScratch, removeScratch } from './scratch.ts'
export { defaultLimits, type Limits } from './watchdog.ts'
