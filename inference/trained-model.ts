import { existsSync, statSync } from 'node:fs'
import { readdir, readFile, stat } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { GradmeshError, InvalidParametersError, NotFoundError } from '../common/index.ts'
import {
  type Dataset,
  DESCRIPTION_KEY,
  describeDataset,
  type ModelDescription,
  openInBackground,
  parseDescription,
  withOptions
} from '../datasets/index.ts'
import type { CaffeInput } from '../models/index.ts'
import { isKerasFile, KERAS_RESULT_FILE } from '../training/names/pytorch.ts'
import { OnnxModel } from './onnx-model.ts'
import { findPytorchRun } from './pytorch-model.ts'

export interface TrainedModel {
  onnx: OnnxModel
  /** How the model's data is preprocessed and what its classes are called. It is absent if the model's file has no such metadata. */
  description?: ModelDescription
  /** The URI of the data that the model was trained on, if it is known. */
  data?: string
  /** The loss that the model was trained with, if it is known. */
  loss?: string
}

export interface TrainedModelOptions {
  /** The path of the `.caffemodel` file of a Caffe net. */
  weights?: string
  /** The samples that a Caffe net will receive. @default unscaled samples of the shape that the net declares */
  input?: Pick<CaffeInput, 'shape' | 'scaling'>
  signal?: AbortSignal
}

export function isCaffeNet(path: string): boolean {
  return /\.prototxt$/i.test(path)
}

/**
 * Reads the model of a run folder, an ONNX file, or a Caffe net with its weights.
 *
 * @throws NotFoundError, InvalidParametersError or MalformedError that names the file
 */
export async function openTrainedModel(path: string, options: TrainedModelOptions = {}): Promise<TrainedModel> {
  const { weights, input, signal } = options
  if (isCaffeNet(path)) {
    if (weights === undefined) throw new InvalidParametersError(`${path} is a Caffe net without weights; pass --weights FILE.caffemodel`)
    const { caffeToOnnx } = await import('./caffe-model.ts')
    return { onnx: new OnnxModel(await caffeToOnnx(path, weights, input, signal), path) }
  }
  if (weights !== undefined) throw new InvalidParametersError(`--weights requires a Caffe net (.prototxt), not ${path}; remove the flag`)
  if (isKerasFile(path) && existsSync(path) && statSync(path).isFile()) {
    throw new InvalidParametersError(`${path} is a Keras file; give the folder of the run that trained it, or export it to ONNX`)
  }
  const run = await findPytorchRun(path)
  if (run?.settings.keras !== undefined) {
    throw new InvalidParametersError(
      `${path} is a Keras run, but this needs an ONNX model; load its ${KERAS_RESULT_FILE}, and call model.export('model.onnx', format='onnx')`
    )
  }
  if (run !== undefined) {
    throw new InvalidParametersError(
      `${path} is a PyTorch run, but this needs an ONNX model; load its model.safetensors into the module, and call gradmesh.export`
    )
  }
  const file = await onnxFileOf(path)
  const onnx = await OnnxModel.read(file, { signal })
  const json = onnx.metadata[DESCRIPTION_KEY]
  if (json === undefined) return { onnx, data: onnx.metadata['data'], loss: await lossOfRun(dirname(file), onnx.metadata['job']) }
  const description = parseDescription(json, `the description in ${file}`)
  return { onnx, description, data: description.data, loss: description.loss }
}

/** Returns the shape of one sample of a trained model's first input, or undefined if it is not fixed. The model may be of any engine. */
export async function inputShapeOf(path: string, options: TrainedModelOptions = {}): Promise<number[] | undefined> {
  const { onnx, description }: Partial<TrainedModel> = (await findPytorchRun(path)) ?? (await openTrainedModel(path, options))
  const shape = description?.inputs[0]?.shape ?? onnx?.inputs[0]?.shape.slice(1)
  return shape?.includes(-1) ? undefined : shape
}

/** Returns a model's description. For a model that only names its data, it is derived from the training data, if that can still be read. */
export async function recoverDescription(
  { description, data, loss }: TrainedModel,
  options: NonNullable<Parameters<typeof openInBackground>[1]>,
  warn: (message: string) => void
): Promise<ModelDescription | undefined> {
  if (description !== undefined || data === undefined) return description
  try {
    const dataset = await openInBackground(data, { ...options, model: { loss } })
    await dataset.close()
    return describeDataset(dataset, loss)
  } catch (error) {
    if (!(error instanceof GradmeshError) || options.signal?.aborted) throw error
    warn(`the model's training data cannot be read to recover its preprocessing: ${error.message}`)
    return undefined
  }
}

/** Opens data for a model without a description, so that its integer inputs get the values as they are. It returns the URI that does so. */
export async function openUndescribed(
  onnx: OnnxModel,
  uri: string,
  open: (uri: string) => Promise<Dataset>
): Promise<{ dataset: Dataset; uri: string }> {
  const inputs = onnx.inputs.map(({ name, type, shape }) => ({ name, isInteger: type.includes('int'), shape: shape.slice(1) }))
  const dataset = await open(uri)
  if (inputs.every(input => !input.isInteger)) return { dataset, uri }
  let options: [string, string][]
  try {
    // That module takes long to load, and most models do not need it.
    options = (await import('../training/hosting.ts')).integerInputOptions(inputs, dataset, true)
  } catch (error) {
    await dataset.close()
    throw error
  }
  if (options.length === 0) return { dataset, uri }
  await dataset.close()
  const unscaled = withOptions(uri, options)
  return { dataset: await open(unscaled), uri: unscaled }
}

export function undescribedWarning(model: string): string {
  return `${model} does not describe its preprocessing, so the data is scaled and its classes are numbered as they would be for training`
}

async function onnxFileOf(path: string): Promise<string> {
  // A path that cannot be examined is reported when it is read.
  const isFolder = (await stat(path).catch(() => undefined))?.isDirectory()
  if (!isFolder) return path
  const file = join(path, 'model.onnx')
  if (await stat(file).catch(() => undefined)) return file
  const other = (await readdir(path)).find(name => /^model\.\w+$/.test(name))
  if (other !== undefined && (await stat(join(path, 'config.json')).catch(() => undefined))) {
    throw new NotFoundError(`${path} has no model.onnx, because its engine wrote ${other}; only ONNX models can be used here`)
  }
  throw new NotFoundError(`${path} has no model.onnx; give the folder of a run that is done, or finish this one with mesh train --resume`)
}

/** Returns the loss in the configuration of a run whose model has no description. */
async function lossOfRun(folder: string, job: string | undefined): Promise<string | undefined> {
  try {
    const config = JSON.parse(await readFile(join(folder, 'config.json'), 'utf8'))
    return config.job === job ? config.spec.loss : undefined
  } catch {
    // The model is not in a run folder.
    return undefined
  }
}
