// Lets actors submit jobs with the options of `train()`.
import { dirname, isAbsolute, resolve } from 'node:path'
import { AdmissionError, contains, InvalidParametersError, nearest } from '../common/index.ts'
import { type ActorType, type SpecContext, TRAINING_ACTOR } from '../node/index.ts'
import type { JobEvent } from '../node/service-types.ts'
import { type JobSpec, type JobStatus, sourceOf } from '../training/index.ts'
import { parseModelReference } from '../training/spec/index.ts'
import { chooseStrategy, withChoice } from './auto-strategy.ts'
import { type EarlierJob, pathOfJob } from './earlier-jobs.ts'
import { prepareRun, type RunFlags } from './prepare-run.ts'
import { runOf } from './run-folder.ts'
import { trainOptions } from './run-options.ts'

/** These options need a program that follows the job, or a private node. */
const PROGRAM_OPTIONS = ['out', 'minAccuracy', 'mlflow', 'detach', 'embedded', 'python', 'dataRoot', 'engineModule'] as const

/** The options of `train()` that describe a job. */
export type TrainingOptions = Omit<RunFlags, (typeof PROGRAM_OPTIONS)[number] | 'resume' | 'weights'> & {
  /** A checkpoint, or a job of this actor that has ended. The new job continues from its newest checkpoint, with its options. */
  resume?: string | EarlierJob
  /** A file of initial weights, or a job of this actor that is done. */
  weights?: string | EarlierJob
}

/** The calls of {@link Training}. */
export type TrainingCalls = {
  /** Submits the job and returns its id. If the actor has submitted a job of this name before, it returns that job's id. */
  submit(options: TrainingOptions): Promise<string>
  status(): Promise<JobStatus>
  /** Yields the job's events from the start, or after the first `from` of them, until the job has ended. */
  follow(options?: { from?: number }): AsyncIterable<JobEvent>
  /** Stops the job, and waits until it has written a checkpoint and ended. */
  stop(): Promise<void>
}

/**
 * A training job of the calling actor. The key is a name that the actor chooses, and each actor has its own names. A deployed actor needs
 * the grant `mesh policy --jobs`. A name survives the erasure of its actor. Warnings about the options appear in the actor's `mesh logs`,
 * and the files of an earlier job in `resume` or `weights` pass through the temporary folder of the actor's node.
 *
 * @example
 * const job = await context.at(Training, 'first').call('submit', { model: 'lenet', data: 'digits' })
 */
export const Training: ActorType<TrainingCalls> = { name: TRAINING_ACTOR }

/** @throws InvalidParametersError if an option is invalid, AdmissionError if it names a file that the actor may not read */
export async function resolveSpec(given: Record<string, unknown>, actor: SpecContext): Promise<JobSpec> {
  const { node, readable, warn } = actor
  const flags = { ...checkedFlags(given) }
  for (const option of ['resume', 'weights'] as const) {
    const value = given[option]
    if (typeof value === 'object' && value !== null) flags[option] = await pathOfJob(option, value, actor)
  }
  // The working folder and the variables of the node are not those of a deployed actor.
  const world = readable === undefined ? { cwd: process.cwd() } : { cwd: checkFiles(flags, readable), env: {}, shell: null }
  const context = { ...world, date: () => new Date(), warn, readyToResume: async () => {} }
  const { spec } = await prepareRun(context, { ...flags, detach: true })
  return withChoice(spec, spec.strategy === 'auto' ? await chooseStrategy(node, spec, { warn }) : undefined)
}

function checkedFlags(given: Record<string, unknown>): RunFlags {
  const known = [...Object.keys(trainOptions), 'scriptArgs'].filter(name => !PROGRAM_OPTIONS.some(other => other === name))
  const unknown = Object.keys(given).find(name => !known.includes(name))
  if (unknown !== undefined) {
    const advice = (unknown in trainOptions ? '' : nearest(unknown, known)) || '; it takes those of train() that a detached job can have'
    throw new InvalidParametersError(`a job of an actor has no option '${unknown}'${advice}`)
  }
  const inMemory = ['model', 'data'].find(name => given[name] !== undefined && typeof given[name] !== 'string')
  if (inMemory !== undefined) throw new InvalidParametersError(`the job outlives this call, so its ${inMemory} must be a name or a path`)
  const { resume } = given
  if (typeof resume === 'string' && runOf(resolve(resume)) === resolve(resume))
    throw new InvalidParametersError(`a job of an actor cannot update the run folder ${resume}; resume from its checkpoints/STEP`)
  return given as RunFlags
}

/** Checks the files that are opened before the node checks the specification. Returns the model's folder, as the base of the others. */
function checkFiles({ model, engine, solver, weights, resume, snapshot, share = [] }: RunFlags, readable: string[]): string {
  const reference = model === undefined ? undefined : parseModelReference(model, engine)
  const isFile = reference !== undefined && (reference.implied ?? engine ?? sourceOf(reference.file)) !== undefined
  const main = isFile ? reference.file : solver
  for (const path of [main, solver, weights, resume, snapshot, share].flat()) {
    if (path === undefined || (isAbsolute(path) && readable.some(granted => contains(granted, resolve(path))))) continue
    throw new AdmissionError(
      `a deployed actor cannot use ${path} in a job; give an absolute path on the nodes, and run: mesh policy --read ACTOR=FOLDER --add`
    )
  }
  return main === undefined ? '/' : dirname(main)
}
