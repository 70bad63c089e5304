import { writeFile } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { GradmeshError, InvalidParametersError } from '../common/index.ts'
import { throwIfAborted } from '../datasets/pace.ts'
import { destinationOf } from '../files/index.ts'
import { type LayerBuilder, printYaml } from '../models/index.ts'
import { isFinal, type JobEvent, type NodeService } from '../node/service-types.ts'
import { causeOf, type JobStatus, usableTrainers } from '../training/index.ts'
import { pluginsOf } from '../training/names/plugins.ts'
import { loopOf } from '../training/spec/index.ts'
import { type ArrayData, writeArrays } from './arrays.ts'
import { chooseStrategy, type StrategyChoice, withChoice } from './auto-strategy.ts'
import { holdCheckpoint } from './checkpoints/readers.ts'
import { dataRoots } from './data-uri.ts'
import { checkAccuracy, prepareRun, type RunFlags } from './prepare-run.ts'
import { RunFolder } from './run-folder.ts'
import { trainOptions } from './run-options.ts'
import { RunRecorder } from './run-recorder.ts'
import { checkOptionNames, Session, type SessionOptions } from './session.ts'

/** The options of {@link train}. Most are the flags of `mesh train` in camel case, with the same defaults and with times in milliseconds. */
export interface TrainOptions extends Omit<RunFlags, 'model' | 'data' | 'detach' | 'python'>, SessionOptions {
  /** The name of a built-in model, the path of a model file, or the result of `layers()`. */
  model?: string | LayerBuilder
  /** The name, path or URL of a dataset, or arrays in memory. */
  data?: string | ArrayData
  /** Without `node`: the modules whose default export is an engine. */
  engines?: (string | URL)[]
  /** Receives the job's events, such as `metrics` and `evaluation`. If it throws, the job is stopped. */
  onProgress?(event: JobEvent): void
}

/** A training run that has finished. */
export interface Run {
  job: string
  /** The absolute path of the run folder. */
  out: string
  /** The absolute path of the trained model. */
  model: string
  /** The number of steps that were trained. */
  step: number
  /** The accuracy on the test split, from 0 to 1, if the data has such a split and the loss defines correct predictions. */
  accuracy?: number
  /** The loss on the test split, or else the training loss. */
  loss?: number
  /** What a script has passed to `job.score` for this model. */
  score?: JobStatus['score']
  /** What `strategy: 'auto'` chose, and why. */
  choice?: StrategyChoice
}

/** Submits the job to `node`, and returns its id without waiting for it. */
export function train(options: TrainOptions & { detach: true; node: NodeService }): Promise<Pick<Run, 'job'>>
/** Trains with a script that saves its own results, so that the run has no model. */
export function train(options: TrainOptions & ({ skipModel: true } | { ownResults: true })): Promise<Omit<Run, 'model'>>
/**
 * Trains a model as `mesh train` does, and saves the metrics, the checkpoints and the model in a run folder. If `signal` aborts, the job
 * writes a checkpoint, from which `resume` continues it, and the call then rejects.
 *
 * @throws InvalidParametersError if an option is invalid, or GradmeshError if the job fails or is stopped
 * @example
 * const run = await train({ model: 'lenet', data: 'digits', epochs: 2 })
 * console.log(run.accuracy, run.model)
 */
export function train(options: TrainOptions): Promise<Run>
export async function train(options: TrainOptions & { detach?: boolean }): Promise<Run | Pick<Run, 'job'>> {
  checkOptions(options)
  const { signal, engines = [], engineModule = [] } = options
  return await Session.run(options, async session => {
    const { warn } = session
    const readyToResume = (job: string, path: string) => catchUp(options.node, job, path, warn)
    const context = { cwd: process.cwd(), date: () => new Date(), warn, readyToResume }
    const { spec: asked, folder, resumed } = await prepareRun(context, await flagsOf(session, options))
    const releaseCheckpoint = resumed === undefined ? undefined : holdCheckpoint(resumed)
    try {
      const service = await session.node({
        trainers: usableTrainers(asked),
        threads: asked.threads,
        engines: [...engines, ...engineModule.map(file => resolve(file))],
        allowPlugins: pluginsOf(asked).length > 0,
        allowRequirements: asked.requirements !== undefined,
        dataRoots: dataRoots(options.dataRoot, context.cwd)
      })
      const choice = asked.strategy === 'auto' ? await chooseStrategy(service, asked, { signal, warn }) : undefined
      const spec = withChoice(asked, choice)
      const destination = destinationOf(spec, { cwd: context.cwd, isNamed: options.model !== undefined })
      const { job, warnings, settings, revision } = await service.submit(spec, { signal })
      releaseCheckpoint?.()
      for (const warning of warnings) warn(warning)
      if (folder === undefined) return { job }
      folder.begin({ job, spec, settings, revision }, new Date(), resumed)
      const recorder = new RunRecorder(folder, { service }, job, { warn, mlflow: options.mlflow, destination })
      const { state, message, step, accuracy, loss, score } = await record(service, job, recorder, session, options).finally(() =>
        recorder.close()
      )
      if (state === 'done') {
        checkAccuracy({ accuracy, score }, options.minAccuracy, loopOf(spec))
        return {
          job,
          out: folder.path,
          model: folder.model as string,
          step,
          accuracy,
          loss,
          ...(score && { score }),
          ...(choice && { choice })
        }
      }
      const advice = folder.checkpoint === undefined ? '' : `; to continue it, pass resume: '${folder.path}'`
      const ending = state === 'failed' ? `failed: ${causeOf(message ?? 'no reason was given')}` : `was ${state}`
      throw new GradmeshError(`job ${job} ${ending}${advice}`)
    } finally {
      releaseCheckpoint?.()
      folder?.abandon()
    }
  })
}

/** @throws InvalidParametersError for an unknown option, or for options that contradict each other */
function checkOptions(options: TrainOptions & { detach?: boolean }): void {
  checkOptionNames('train', options, [...Object.keys(trainOptions), 'engines'])
  const { node, embedded, detach, dataRoot, minAccuracy } = options
  if (minAccuracy !== undefined) trainOptions.minAccuracy.type('minAccuracy', String(minAccuracy))
  if (node !== undefined && (embedded || dataRoot !== undefined)) {
    throw new InvalidParametersError('embedded and dataRoot apply to a private node; omit them, or omit node')
  }
  if (!detach) return
  if (node === undefined)
    throw new InvalidParametersError('detach needs a node that keeps the job alive; pass the result of join() as node')
  const needsFollowing = (['out', 'minAccuracy', 'onProgress'] as const).find(name => options[name] !== undefined)
  if (needsFollowing !== undefined) throw new InvalidParametersError(`${needsFollowing} cannot be combined with detach; omit one of them`)
  if (typeof options.data === 'object') throw new InvalidParametersError('arrays last only for this call, so detach needs data in files')
}

/** Writes a model and data that are in memory to files, and returns the command's flags. */
async function flagsOf(session: Session, options: TrainOptions): Promise<RunFlags> {
  let { model, data, shareData } = options
  let sampleShape: number[] | undefined
  if (typeof model === 'object') {
    if (typeof model.description !== 'function') {
      throw new InvalidParametersError('model must be a name, a path or the result of layers(); do not call build() on it')
    }
    const description = model.description()
    sampleShape = description.model.input as number[]
    model = join(await session.folder(), `${String(description.model.name).replace(/[^\w-]/g, '_')}.yaml`)
    await writeFile(model, printYaml(description))
  }
  if (typeof data === 'object') {
    data = await writeArrays(await session.folder(), data, sampleShape)
    shareData ??= await session.hasOtherNodes()
  }
  return { ...options, model, data, shareData }
}

/** Follows a job until it has ended and its files are saved. The job is stopped if the signal aborts or `onProgress` throws. */
async function record(
  service: NodeService,
  job: string,
  recorder: RunRecorder,
  session: Session,
  options: TrainOptions
): Promise<JobStatus> {
  const { signal, onProgress } = options
  const stopFailed = new AbortController()
  const stop = (): void => void service.stop(job).catch(error => stopFailed.abort(error))
  if (signal?.aborted) stop()
  signal?.addEventListener('abort', stop)
  let thrown: { error: unknown } | undefined
  try {
    for await (const event of service.follow(job, { signal: stopFailed.signal })) {
      recorder.record(event)
      try {
        if (thrown === undefined) onProgress?.(event)
      } catch (error) {
        thrown = { error }
        stop()
      }
    }
  } finally {
    signal?.removeEventListener('abort', stop)
  }
  const status = await service.job(job)
  await recorder.finish(status.state === 'done', session.embedded)
  if (thrown !== undefined) throw thrown.error
  throwIfAborted(signal, `job ${job}`)
  return status
}

/** Downloads the checkpoints that a run's job wrote while nobody followed it. @throws InvalidParametersError if it is still running */
async function catchUp(node: NodeService | undefined, job: string, path: string, warn: (message: string) => void): Promise<void> {
  const known = (await node?.jobs())?.find(status => status.job === job)
  if (node === undefined || known === undefined) return
  if (!isFinal(known.state)) throw new InvalidParametersError(`job ${job}, which writes to ${path}, is still running; stop it first`)
  await RunFolder.catchUp(path, node, job, { warn })
}
