/**
 * @packageDocumentation
 *
 * Deploys actor code to the mesh. A module and its imports become one bundle, which is identified by its content, signed by a member and
 * stored on a few members. Replicated records map names to bundles, so there is no central registry.
 *
 * A bundle's version is the CID of its signed manifest. The first three members in the version's rendezvous order store it, and the copies
 * are restored when members join or leave. A node fetches a bundle from any holder, and runs it only if its hash and a member's signature
 * are valid. Any member may write a name's record, and the last writer wins. A deployment or a change of the policy waits up to 3 seconds
 * for at most 64 members to confirm it.
 *
 * @example
 * const deployments = new Deployments({ mesh, logger, clock, folder })
 * const runtime = new Runtime({ mesh, logger, store, deployed: deployments })
 * deployments.attach(runtime)
 * await deployments.deploy(await bundleModule('./counter.ts'))
 * console.log(await runtime.at({ name: 'counter' }, 'a').call('add', 2))
 */
export type { DeploymentBackup } from './backup.ts'
export { bundleModule, RUNTIME_API } from './bundle.ts'
export { Deployments, type DeploymentsInit, type DeployTarget } from './deployments.ts'
export type { ActorVariable } from './environment.ts'
export { modelIdOf } from './model-files.ts'
export { type PathGrant, type Policy, readPolicy } from './policy.ts'
export { Actors } from './service.ts'
export type * from './service-types.ts'
export type { Leftovers } from './take-over.ts'
