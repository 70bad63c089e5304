// Turns the jobs that an actor names in `resume` and `weights` into the paths that those options take.
import { mkdir } from 'node:fs/promises'
import { extname, join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import type { SpecContext } from '../node/index.ts'
import { RunFolder } from './run-folder.ts'

/** Names an earlier job of the same actor. */
export interface EarlierJob {
  job: string
}

/** @throws InvalidParametersError if the job has no checkpoint or no model */
export async function pathOfJob(option: 'resume' | 'weights', given: object, context: SpecContext): Promise<string> {
  const { node, jobNamed, scratch, warn } = context
  const { job: name } = given as EarlierJob
  if (typeof name !== 'string')
    throw new InvalidParametersError(`${option} takes a path, or { job: NAME } for an earlier job of this actor`)
  const { job, state, spec, finished } = await node.job(await jobNamed(name))
  const subject = `job ${JSON.stringify(name)}`
  if (finished === undefined)
    throw new InvalidParametersError(`${subject} has not ended; wait for it or stop it before you use it for ${option}`)
  if (option === 'weights' && state !== 'done')
    throw new InvalidParametersError(`${subject} has no final weights, because its state is ${state}; pass it as resume instead`)
  if (option === 'weights' && spec.skipModel) throw new InvalidParametersError(`${subject} has no final weights, because it has skipModel`)

  await mkdir(scratch, { recursive: true, mode: 0o700 })
  const run = RunFolder.create(join(scratch, option))
  try {
    run.writeConfig({ job, spec })
    await run.finish(node, job, state === 'done', { warn })
  } finally {
    run.close()
  }
  if (option === 'resume') {
    if (run.checkpoint !== undefined) return run.checkpoint
    throw new InvalidParametersError(`no running node has a checkpoint of ${subject}; submit the job without resume`)
  }
  if (extname(run.model!) !== '.onnx') return join(run.path, 'model.safetensors')
  const { exportRun } = await import('./export.ts')
  return (await exportRun(run.path, { out: join(scratch, 'weights.safetensors'), onWarning: warn })).out
}
