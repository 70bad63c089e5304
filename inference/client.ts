/** Submits inference jobs and waits for their results. This file loads neither ONNX Runtime nor the code of a node. */
import { existsSync, statSync } from 'node:fs'
import { mkdir, rm, writeFile } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { InvalidParametersError, NotFoundError } from '../common/index.ts'
import { parseUri } from '../datasets/locations.ts'
import type { FileOptions } from '../jobs/index.ts'
import { PYTORCH_ENGINE, RESULT_FILE } from '../training/names/pytorch.ts'
import { makeJobModelFolder } from './job-model-folder.ts'
import { writeOutput } from './output-file.ts'
import { checkLayersFit, type InferenceService, type ResultOptions, readResults, readTestReport } from './results.ts'
import { type InferenceSpec, PRETRAINED_SETTINGS, type ResultBatch, type TestReport } from './types.ts'

export { writeFileAt } from './output-file.ts'
export { type InferenceProgress, type InferenceService, type ResultOptions, readResults, readTestReport, writeResults } from './results.ts'

/** The main file of a trained model, and all the files of its job that are needed to use it. A PyTorch module needs its code. */
const MODEL_FILES = {
  onnx: ['model.onnx', /^model\.onnx(\.data)?$/],
  pytorch: [RESULT_FILE, /^model(\.safetensors|\.description\.json|\/(?!weights\.safetensors$)\w[\w.-]*)$/]
} as const

export interface InferenceOptions extends Omit<InferenceSpec, 'kind' | 'task' | 'trainers'>, ResultOptions {
  /** The number of devices. @default all */
  trainers?: InferenceSpec['trainers']
  /** Called with the job's id once it is queued. */
  onSubmitted?(job: string): void
}

/** The outcome of a job whose results were written to a file. */
export interface WrittenResults {
  job: string
  out: string
  /** The number of rows. */
  samples: number
  columns: string[]
}

/**
 * Calls `use` with a local path of a model. If `model` is not a path, it names a training job, whose model is downloaded for the call.
 *
 * @param service - the node that knows the job, if one is running
 * @throws NotFoundError if there is neither such a file nor such a job, or InvalidParametersError if the job has no model
 */
export async function withModelFile<T>(
  service: Pick<InferenceService, 'job' | 'file' | 'files'> | undefined,
  model: string,
  use: (path: string) => Promise<T>,
  { signal }: { signal?: AbortSignal } = {}
): Promise<T> {
  if (model !== '' && existsSync(model)) return await use(resolve(model))
  const missing = new NotFoundError(`there is no run folder, model file or job called '${model}'; a job id needs a running node`)
  if (service === undefined || /\/|\.(onnx|prototxt)$/i.test(model)) throw missing
  const { job } = await service.job(model, { signal }).catch(error => {
    throw error instanceof NotFoundError
      ? new NotFoundError(`there is no run folder or model file '${model}', and ${error.message}`)
      : error
  })
  return await withJobModel(service, job, use, { signal })
}

/** Like {@link withModelFile}, but `id` can only name a job. */
export async function withJobModel<T>(
  service: Pick<InferenceService, 'job' | 'file' | 'files'>,
  id: string,
  use: (path: string) => Promise<T>,
  { signal, purpose = 'temporary' }: FileOptions = {}
): Promise<T> {
  const { job, state, kind, spec } = await service.job(id, { signal })
  if (kind !== undefined) throw new InvalidParametersError(`job ${job} has no model, because it is not a training job`)
  if (state !== 'done') throw new InvalidParametersError(`job ${job} has no model, because its state is ${state}; give a job that is done`)
  if ((spec as { skipModel?: boolean }).skipModel)
    throw new InvalidParametersError(
      `job ${job} has no model, because it ran with --skip-model or --own-results; use the files that its script has saved`
    )
  const [main, wanted] = MODEL_FILES[(spec as { engine?: string }).engine === PYTORCH_ENGINE ? 'pytorch' : 'onnx']
  const names = (await service.files(job, { signal }))
    .map(file => file.name)
    .filter(name => wanted.test(name) || PRETRAINED_SETTINGS.test(name))
  if (!names.includes(main)) throw new NotFoundError(`no running node has a ${main} of job ${job}; give its run folder instead`)
  const folder = await makeJobModelFolder(job)
  const reading: FileOptions = { signal, purpose }
  try {
    for (const name of ['model', 'pretrained']) await mkdir(join(folder, name))
    for (const name of names) await writeFile(join(folder, name), service.file(job, name, reading))
    await writeFile(join(folder, 'config.json'), JSON.stringify({ job, spec }))
    return await use(folder)
  } finally {
    await rm(folder, { recursive: true, force: true })
  }
}

/**
 * Submits an inference job and returns its id. `model` may also be the id or the name of a training job that is done.
 *
 * @throws InvalidParametersError if the model and the data do not fit each other
 */
export async function submitInference(
  service: InferenceService,
  { signal, onProgress, onWarning, onSubmitted, failover, ...spec }: InferenceOptions & Pick<InferenceSpec, 'task'>
): Promise<{ job: string; warnings: string[] }> {
  const submit = (model: string) => {
    const paths = { model, weights: spec.weights && resolve(spec.weights) }
    const name = spec.name ?? (existsSync(spec.model) ? undefined : `${spec.task} with ${spec.model}`.slice(0, 64))
    return service.submit({ ...spec, ...paths, name, kind: 'inference', trainers: spec.trainers ?? 'all' }, { signal })
  }
  const { job, warnings } = await withModelFile(service, spec.model, submit, { signal })
  for (const warning of warnings) onWarning?.(warning)
  onSubmitted?.(job)
  return { job, warnings }
}

/** Evaluates a model on labelled data with all devices of a mesh. Aborting stops the job. */
export async function runTest(service: InferenceService, options: InferenceOptions): Promise<TestReport & { job: string }> {
  const { job } = await submitInference(service, { ...options, task: 'test' })
  try {
    return { job, ...(await readTestReport(service, job, options)) }
  } catch (error) {
    await stopQuietly(service, job)
    throw error
  }
}

/** Writes the columns `id`, `prediction` and `scores` to `out`, a path or URL. Aborting stops the job and leaves no file. */
export function runPredict(service: InferenceService, options: InferenceOptions & { out: string }): Promise<WrittenResults> {
  return runToFile(service, { ...options, task: 'predict' })
}

/** Writes the columns `id`, one per layer and `label` to `out`, a path or URL. Aborting stops the job and leaves no file. */
export function runFeatures(
  service: InferenceService,
  options: InferenceOptions & { layers: string[]; out: string }
): Promise<WrittenResults> {
  return runToFile(service, { ...options, task: 'features' })
}

async function runToFile(
  service: InferenceService,
  { out, ...options }: InferenceOptions & Pick<InferenceSpec, 'task'> & { out: string }
): Promise<WrittenResults> {
  checkLayersFit(out, options.layers)
  checkNotInput(out, options.data)
  let job: string | undefined
  // The job is submitted only once the output has been found writable.
  async function* batches(): AsyncGenerator<ResultBatch> {
    job = (await submitInference(service, options)).job
    yield* readResults(service, job, options)
  }
  try {
    const written = await writeOutput(out, batches(), options)
    return { job: job!, out, ...written }
  } catch (error) {
    if (job !== undefined) await stopQuietly(service, job)
    throw error
  }
}

/** @throws InvalidParametersError if writing `out` would replace the data */
export function checkNotInput(out: string, data: string | undefined): void {
  const identity = (path: string): string => {
    const found = existsSync(path) ? statSync(path) : undefined
    return found === undefined ? path : `${found.dev} ${found.ino}`
  }
  if (data === undefined) return
  const { location, options } = parseUri(data)
  const inputs = [location, ...location.split(','), ...options.filter(([name]) => name === 'test-data').map(([, path]) => path)]
  if (inputs.map(identity).includes(identity(out))) throw new InvalidParametersError(`${out} is the data itself; choose another --out`)
}

async function stopQuietly(service: InferenceService, job: string): Promise<void> {
  // The caller throws the error that matters. A job that cannot be stopped ends by itself.
  await service.stop(job).catch(() => {})
}
