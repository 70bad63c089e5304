/**
 * Runs unchanged Python scripts on the mesh, in place of torchrun. worker/leader.ts starts and restarts a script, and worker/rank-files.ts
 * watches what it saves. See docs/train/scripts.md.
 *
 * @packageDocumentation
 * @example
 * const { job } = await node.submit({ kind: 'script', project: '/srv/project', script: 'train.py', nnodes: { min: 1, max: 4 } })
 */
export { PYTHON_FEATURE, scriptKind } from './kind.ts'
export * from './types.ts'
