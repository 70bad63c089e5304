/** Describes the job of one trainer that runs a script as plain Python would. Commands import this file, so it loads nothing heavy. */
import { relative } from 'node:path'
import { programOf } from '../names/pytorch.ts'
import type { JobSpec } from '../spec/index.ts'
import { SCRIPT_KIND, type ScriptSpec } from './types.ts'

/** The options of `mesh train` that such a job has too. */
const SHARED_FIELDS = [
  ...['share', 'env', 'requirements', 'memory', 'name', 'acceptDifferences'],
  ...['priority', 'slice', 'timeLimit', 'where', 'exclude', 'after', 'wait', 'onSplit']
] as const

export const PLAIN_JOB = { kind: SCRIPT_KIND, isPlain: true, nnodes: { min: 1, max: 1 }, nprocPerNode: 1 } as const

/** Whether an option of `mesh train` means something for a script whose loop gradmesh does not see. */
export function appliesToPlainJob(option: string): boolean {
  return [...SHARED_FIELDS, 'model', 'project', 'trainers', 'out', 'detach', 'embedded', 'python'].includes(option)
}

/** Returns the plain job for the script of a training job. */
export function plainSpecOf(spec: JobSpec): ScriptSpec {
  const { name, isModule } = programOf(spec)!
  const project = spec.project!
  const shared = Object.entries(spec).filter(([key]) => [...SHARED_FIELDS, 'shell', 'privateFolder'].includes(key))
  return {
    ...Object.fromEntries(shared),
    ...PLAIN_JOB,
    project,
    script: name === spec.model ? relative(project, name) : name,
    ...(isModule && { module: true }),
    args: spec.scriptArgs!
  }
}
