/**
 * The job of `mesh python`, whose trainers compute rows of the calls of a script's modules. The script runs outside the mesh, and its link
 * (link/) holds the job and carries its bytes. See docs/internals/divided-calls.md.
 *
 * @packageDocumentation
 * @example
 * const kinds = [spreadKind('/usr/bin/python3', environments, {})]
 * const scripts = new ScriptWatch(agent.components)
 */
export { spreadKind } from './kind.ts'
export { ScriptWatch } from './script-watch.ts'
export * from './types.ts'
