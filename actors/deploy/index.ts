/**
 * @packageDocumentation
 *
 * Deploys actor code to the mesh. A module and its imports become one bundle, which is identified by its content, signed by a member and
 * stored on a few members. Replicated records map names to bundles, so there is no central registry.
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
export { DEPLOY_FEATURE } from './format.ts'
export { modelIdOf } from './model-files.ts'
export { type PathGrant, type Policy, readPolicy } from './policy.ts'
export { Actors } from './service.ts'
export type * from './service-types.ts'
export type { Leftovers } from './take-over.ts'
