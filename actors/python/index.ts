/**
 * @packageDocumentation
 *
 * Runs actors whose code is Python. Placement, queues, retries, tasks and replicated state are those of all actors. A node passes pickles
 * between a program and the workers without reading them. docs/internals/actor-call.md follows a call, and python/gradmesh/_remote has
 * the other side.
 *
 * @example
 * const python = new PythonHost({ mesh, logger, log, launch })
 * python.attach(runtime, name => deployments.names.get(name)?.current?.traits)
 * python.serve(socketOfProgram)
 */

export type { DeployedCode } from './behaviour.ts'
export { describeBundle, isPythonBundle, pickleIn } from './bundle.ts'
export { PythonHost } from './host.ts'
export type { Launch } from './process.ts'
export { pythonFeature } from './traits.ts'
