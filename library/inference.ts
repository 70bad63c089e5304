import { existsSync } from 'node:fs'
import { resolve } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { resolveRequirements } from '../files/projects/options.ts'
import {
  cellOf,
  type InferenceProgress,
  type InferenceSpec,
  inputShapeOf,
  type InferenceOptions as JobOptions,
  type ResultBatch,
  readResults,
  runFeatures,
  runPredict,
  runTest,
  submitInference,
  type TestReport,
  type WrittenResults,
  withModelFile
} from '../inference/index.ts'
import type { NodeService } from '../node/service-types.ts'
import { type ArrayData, writeArrays } from './arrays.ts'
import { DATA_FLAGS, type DataFlags, dataUri } from './data-uri.ts'
import { inferenceOptions } from './run-options.ts'
import { checkOptionNames, Session, type SessionOptions } from './session.ts'
import type { Run } from './train.ts'

const INFERENCE_OPTIONS = Object.keys(inferenceOptions)

/** The result of `train`, a run folder, an ONNX file, a Caffe net with `weights`, or with `node` the id of a training job. */
export type ModelSource = string | Pick<Run, 'model'>

/** The options of {@link test}, {@link predict} and {@link features}. They are the commands' flags, and have the same defaults. */
export interface InferenceOptions
  extends Partial<Omit<InferenceSpec, 'kind' | 'task' | 'model' | 'data' | 'layers' | 'keep' | 'topK' | 'onSplit'>>,
    DataFlags,
    SessionOptions {
  /** The name, path or URL of a dataset, or arrays in memory. @default the data that the model was trained on */
  data?: string | ArrayData
  onProgress?(progress: InferenceProgress): void
}

export interface PredictOptions extends InferenceOptions {
  /** The columns of the data that are copied to the results. One that is called `id` replaces the row number. */
  keep?: string | string[]
}

/** The results of {@link predict} in memory. Each array has one entry per sample, in the order of the data. */
export interface Predictions {
  job: string
  /** The path of each image file, or else the row number. */
  id: (string | number)[]
  /** The class, by name if the model has class names, or the regression value. It is a list if a sample has several. */
  prediction: (string | number | number[])[]
  /** The probability of each class, or the regression values. */
  scores: Float32Array[]
  /** The columns that `keep` names. A missing value is null. */
  kept?: Record<string, (string | number | null)[]>
}

/** The results of {@link features} in memory. Each array has one entry per sample, in the order of the data. */
export interface Features<Layer extends string = string> {
  job: string
  id: (string | number)[]
  /** The flattened output of each layer. */
  layers: Record<Layer, Float32Array[]>
  /** The labels, if the data has any. */
  label?: (string | number | number[] | null)[]
}

/**
 * Evaluates a model on labelled data, as `mesh test` does.
 *
 * @throws InvalidParametersError if an option is invalid or the data does not fit the model
 */
export async function test(model: ModelSource, options: InferenceOptions & { topK?: number } = {}): Promise<TestReport & { job: string }> {
  checkOptionNames('test', options, [...INFERENCE_OPTIONS, 'topK'])
  return await withJobOptions(model, options, runTest)
}

/**
 * Predicts each sample, as `mesh predict` does. With `out`, the results are written to that file, and memory does not grow with the data.
 *
 * @throws InvalidParametersError if an option is invalid or the data does not fit the model
 */
export function predict(model: ModelSource, options: PredictOptions & { out: string }): Promise<WrittenResults>
export function predict(model: ModelSource, options?: PredictOptions): Promise<Predictions>
export async function predict(model: ModelSource, options: PredictOptions & { out?: string } = {}): Promise<Predictions | WrittenResults> {
  checkOptionNames('predict', options, [...INFERENCE_OPTIONS, 'out', 'keep'])
  const { out, keep: given, ...rest } = options
  const keep = typeof given === 'string' ? [given] : given
  return await withJobOptions<Predictions | WrittenResults>(model, rest, async (node, settings) => {
    if (out !== undefined) return await runPredict(node, { ...settings, keep, out })
    const { job, columns, kept } = await collect(node, { ...settings, keep, task: 'predict' }, ['scores'])
    const [id, prediction, scores] = ['id', 'prediction', 'scores'].map(name => columns.get(name))
    return { job, id, prediction, scores, ...(keep && { kept: Object.fromEntries(kept) }) } as Predictions
  })
}

/**
 * Extracts the outputs of layers for each sample, as `mesh features` does. With `out`, the results are written to that file.
 *
 * @throws InvalidParametersError if an option is invalid, a layer does not exist or the data does not fit the model
 */
export function features(model: ModelSource, options: InferenceOptions & { layers: string[]; out: string }): Promise<WrittenResults>
export function features<Layer extends string>(
  model: ModelSource,
  options: InferenceOptions & { layers: Layer[] }
): Promise<Features<Layer>>
export async function features(
  model: ModelSource,
  options: InferenceOptions & { layers: string[]; out?: string }
): Promise<Features | WrittenResults> {
  checkOptionNames('features', options, [...INFERENCE_OPTIONS, 'layers', 'out'])
  const { out, layers, ...rest } = options
  if (!Array.isArray(layers)) throw new InvalidParametersError("features() needs a list of layers, such as layers: ['ip1']")
  return await withJobOptions<Features | WrittenResults>(model, rest, async (node, settings) => {
    if (out !== undefined) return await runFeatures(node, { ...settings, layers, out })
    const { job, columns } = await collect(node, { ...settings, layers, task: 'features' }, layers)
    const outputs = Object.fromEntries(layers.map(layer => [layer, columns.get(layer)]))
    return { job, id: columns.get('id'), layers: outputs, label: columns.get('label') } as Features
  })
}

/** Calls `run` with a node and with the options of the job. */
function withJobOptions<T>(
  source: ModelSource,
  options: InferenceOptions,
  run: (node: NodeService, options: JobOptions) => Promise<T>
): Promise<T> {
  const model = typeof source === 'string' ? source : source?.model
  if (typeof model !== 'string') throw new InvalidParametersError('the first argument must be a path or the result of train()')
  return Session.run(options, async session => {
    // Without a node the model can only be a file, so a wrong path is reported before one is started.
    if (options.node === undefined) await withModelFile(undefined, model, async () => {})
    const data = await dataOf(session, model, options)
    const shareData = options.shareData ?? (typeof options.data === 'object' && (await session.hasOtherNodes()))
    const settings = Object.fromEntries(Object.entries(options).filter(([name]) => !['node', 'python', ...DATA_FLAGS].includes(name)))
    if (options.requirements !== undefined) settings['requirements'] = resolveRequirements(options.requirements, '.')
    const node = await session.node({ trainers: options.trainers ?? 'all', allowRequirements: options.requirements !== undefined })
    return await run(node, { ...settings, model: existsSync(model) ? resolve(model) : model, data, shareData, onWarning: session.warn })
  })
}

async function dataOf(session: Session, model: string, options: InferenceOptions): Promise<string | undefined> {
  const { data, node, weights, signal } = options
  if (data === undefined) {
    const given = DATA_FLAGS.find(name => options[name] !== undefined)
    if (given === undefined) return undefined
    throw new InvalidParametersError(`the option ${given} applies to data; pass data too`)
  }
  if (typeof data === 'string') return dataUri(data, options, process.cwd())
  const sampleShape = await withModelFile(node, model, path => inputShapeOf(path, { weights, signal }), { signal })
  return dataUri(await writeArrays(await session.folder(), data, sampleShape), options, process.cwd())
}

/** Runs a job and returns the cells of each column. @param vectors - the columns whose cells are typed arrays */
async function collect(
  node: NodeService,
  options: JobOptions & Pick<InferenceSpec, 'task'>,
  vectors: string[]
): Promise<{ job: string; columns: Map<string, unknown[]>; kept: Map<string, unknown[]> }> {
  const { job } = await submitInference(node, options)
  const columns = new Map<string, unknown[]>()
  const kept = new Map<string, unknown[]>()
  const append = (batch: ResultBatch): void => {
    for (const column of batch.columns) {
      const { name, values, width = 1 } = column
      const cells = columns.get(name) ?? []
      const floats = vectors.includes(name) ? Float32Array.from(values as Float32Array) : undefined
      for (let row = 0; row < batch.count; row++) cells.push(floats?.subarray(row * width, (row + 1) * width) ?? cellOf(column, row))
      columns.set(name, cells)
      if (column.isKept) kept.set(name, cells)
    }
  }
  try {
    for await (const batch of readResults(node, job, options)) append(batch)
    return { job, columns, kept }
  } catch (error) {
    // The first error is the one to report. A job that cannot be stopped ends by itself.
    await node.stop(job).catch(() => {})
    throw error
  }
}
