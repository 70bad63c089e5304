/** Runs the module of a finished PyTorch run in a Python process. */
import { existsSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { InvalidParametersError, NotFoundError } from '../common/index.ts'
import { quote } from '../common/text/index.ts'
import {
  type DataBatch,
  type Dataset,
  DESCRIPTION_FILE,
  type ModelDescription,
  parseDescription,
  type Tensor,
  type TensorSpec
} from '../datasets/index.ts'
import { availableMemory } from '../native/index.ts'
import type { ModuleArgument, Predict, PythonProcess } from '../training/engines/pytorch/index.ts'
import {
  type LaunchInit,
  launch,
  type OwnDataInfo,
  ownDataset,
  pythonIsMissing,
  Staging,
  samplesOf
} from '../training/engines/pytorch/index.ts'
import { codeFileName, isKerasFile, isOwnData, OWN_DATA, PYTORCH_ENGINE, RESULT_FILE } from '../training/names/pytorch.ts'
import type { JobSpec } from '../training/spec/index.ts'
import { type Architecture, readPretrainedRun } from './pretrained-run.ts'
import type { InferenceSpec, OutputTensor } from './types.ts'

/** The settings of a training job that decide what its file builds, what it takes and which labels count. */
export interface PytorchSettings extends Pick<JobSpec, 'seed' | 'ignoreLabel'> {
  /** The tensors of the file's own dataset, if the module was trained on that. Other data is converted to their types. */
  ownInputs?: TensorSpec[]
  /** It is set if a device keeps only a share of the weights. See {@link InferenceSpec.shard}. */
  parts?: number | 'auto' | undefined
  /** For a Keras model: the job's loss, and whether that only stands for the compiled one. */
  keras?: { loss: string | undefined; isCompiled: boolean }
  /** For a script's run: how to build its model of transformers, in place of the run's code. */
  architecture?: Architecture
}

export interface PytorchRun {
  /** The paths of the packed code or the Keras file, and of the trained weights. */
  code: string
  weights: string
  settings: PytorchSettings
  /** It is absent if the module was trained on its file's own dataset. */
  description?: ModelDescription | undefined
  data: string
  loss?: string | undefined
}

export type { ModuleArgument }

/** What a model has computed for a batch. */
export interface Computed {
  outputs: Record<string, OutputTensor>
  labels: Tensor
  /** The loss, if the model's file or the module defines it. */
  loss?: { sum: number; denominator: number }
}

type RunOptions = { [Name in 'weights' | 'shard' | 'pipeline' | 'task']?: InferenceSpec[Name] | undefined }

/**
 * Returns the run that a folder or its `model.safetensors` belongs to, or undefined if it is not a PyTorch run. No code is executed.
 *
 * @throws NotFoundError if the run has not finished, InvalidParametersError if an option does not apply to the model
 */
export async function findPytorchRun(path: string, options: RunOptions = {}): Promise<PytorchRun | undefined> {
  const { shard, pipeline } = options
  if (shard !== undefined && pipeline !== undefined)
    throw new InvalidParametersError('--shard cannot be combined with --pipeline; pass one')
  const folder = basename(path) === RESULT_FILE ? dirname(path) : path
  // Any other kind of model is reported by the code that reads it.
  const config = await readFile(join(folder, 'config.json'), 'utf8')
    .then(JSON.parse)
    .catch(() => undefined)
  const spec: JobSpec | undefined = config?.spec
  if (spec?.engine !== PYTORCH_ENGINE) {
    if ((shard ?? pipeline ?? 1) === 1) return undefined
    throw new InvalidParametersError(
      `--${shard ? 'shard' : 'pipeline'} needs the folder or the job of a PyTorch run, not ${path}; remove it`
    )
  }
  if (spec.skipModel) {
    throw new InvalidParametersError(
      `${folder} has no final model, because of --skip-model, --own-results or mesh clean; to write one, run: mesh train --resume ${quote(folder)} --no-skip-model`
    )
  }
  const script = spec.scriptArgs === undefined ? undefined : await readPretrainedRun(folder)
  const [around] = script?.architecture.trainedAround ?? []
  if (around !== undefined && options.task !== 'features') {
    throw new InvalidParametersError(
      `the script of ${folder} has trained ${around} outside its ${script!.architecture.name}, so only the script can compute its scores; load ${RESULT_FILE} in Python`
    )
  }
  if (options.weights !== undefined) throw new InvalidParametersError(`${path} has weights of its own; remove --weights`)
  const find = (name: string) => {
    if (existsSync(join(folder, name))) return join(folder, name)
    throw new NotFoundError(`${folder} has no ${name}; give the folder of a run that is done, or finish this one with mesh train --resume`)
  }
  const [code, weights] = [find(join('model', codeFileName(spec.model))), find(RESULT_FILE)]
  const parts = shard ?? pipeline ?? spec.shard ?? spec.pipeline ?? 1
  const common = { seed: spec.seed ?? 1, ignoreLabel: spec.ignoreLabel, ...(parts !== 1 && { parts }) }
  if (script !== undefined) {
    const { architecture, ...described } = script
    return { code, weights, settings: { ...common, architecture }, data: OWN_DATA, ...described }
  }
  const described = find(DESCRIPTION_FILE)
  const description = parseDescription(await readFile(described, 'utf8'), described)
  const { data, loss } = description
  const settings = {
    ...common,
    ...(isOwnData(data) && { ownInputs: description.inputs }),
    ...(isKerasFile(spec.model) && { keras: { loss, isCompiled: spec.compiled?.includes('loss') === true } })
  }
  return { code, weights, settings, description: isOwnData(data) ? undefined : description, data, loss }
}

export interface PytorchModelInit extends Omit<LaunchInit, 'python' | 'code'> {
  /** The interpreter of the node or the command. Without one, the model is refused. */
  python: string | undefined
  run: Pick<PytorchRun, 'code' | 'weights' | 'settings' | 'description'>
  spec: Pick<InferenceSpec, 'task' | 'layers' | 'loss'>
  /** Whether the samples come from the file's own dataset. */
  ownData: boolean
  /** Whether only the shapes of the results matter. A model with `parts` then keeps hardly any weights, and skips repeated blocks. */
  isTrial?: boolean
}

/**
 * Converts the inputs of a batch to the types that a module was trained on, because a file's name decides how its integers are read.
 *
 * @throws InvalidParametersError if the module takes integers and a value is not one
 */
export function withInputTypes(batch: DataBatch, trained: TensorSpec[]): DataBatch {
  const given = Object.entries(batch.inputs)
  const inputs = given.map(([name, { data, shape }], i): [string, Tensor] => {
    const byPosition = given.length === 1 || given.length === trained.length ? trained[i] : undefined
    const type = (trained.find(input => input.name === name) ?? byPosition)?.type
    if (type === 'float32' && data instanceof Int32Array) return [name, { data: Float32Array.from(data), shape }]
    if (type !== 'int32' || data instanceof Int32Array) return [name, { data, shape }]
    // Larger integers have been rounded to float32.
    const other = data.find(value => !Number.isInteger(value) || Math.abs(value) >= 2 ** 24)
    if (other === undefined) return [name, { data: Int32Array.from(data), shape }]
    throw new InvalidParametersError(
      `the module was trained on integers, but the data is read as floats such as ${other}; save integers in an array named input_ids`
    )
  })
  return { ...batch, inputs: Object.fromEntries(inputs) }
}

export class PytorchModel {
  /** The file's own dataset, if it was asked for. */
  readonly dataset: Dataset | undefined
  readonly #python: PythonProcess
  readonly #request: Omit<Predict, 'batch'>
  readonly #ownInputs: TensorSpec[]
  readonly #staging = new Staging()

  private constructor(python: PythonProcess, data: OwnDataInfo | undefined, { spec, run }: PytorchModelInit) {
    this.#python = python
    this.#ownInputs = run.settings.ownInputs ?? []
    this.dataset = data && ownDataset(data)
    const positions = (data ?? run.description)?.labels?.shape[0]
    this.#request = { measure: spec.task === 'test', layers: spec.layers, positions }
  }

  /** @throws InvalidParametersError if there is no interpreter, or if the model's code fails */
  static async open(init: PytorchModelInit): Promise<PytorchModel> {
    const { run, spec, ownData } = init
    if (ownData && run.settings.architecture !== undefined)
      throw new InvalidParametersError('only the script can read its own data; name a file or a folder with --data')
    if (init.python === undefined) throw run.settings.keras ? pythonIsMissing('a Keras model', 'runs on PyTorch') : pythonIsMissing()
    const settings = run.description?.preprocessing.inputs[0]?.settings as { vocabulary?: number } | undefined
    const { keras, ownInputs: _, ...given } = run.settings
    const loss = spec.loss ?? keras?.loss
    const { python, description } = await launch(
      { ...init, python: init.python, code: run.code, isKeras: keras !== undefined, isPacked: run.settings.architecture === undefined },
      {
        ...{ mode: 'infer' as const, ...given, loss, ownData, inputs: [] },
        ...(keras && { compiled: keras.isCompiled && loss === keras.loss ? ['loss'] : [] }),
        ...(run.settings.parts !== undefined && { freeBytes: availableMemory(), isTrial: init.isTrial && !spec.layers }),
        weights: { path: run.weights, label: RESULT_FILE, strict: true, prefix: run.settings.architecture?.prefix },
        mayBeTokens: settings?.vocabulary !== undefined
      }
    )
    return new PytorchModel(python, description.data, init)
  }

  /** Returns the arguments that the module got from its file's own dataset. */
  async ownArguments(): Promise<ModuleArgument[]> {
    return (await this.#python.call('arguments', {})).result.arguments
  }

  /**
   * Computes the scores of a batch, or the outputs of the layers. Wait for each batch before you pass the next.
   *
   * @param own - how the module takes the batch's inputs, if not as it takes those of `--data`
   */
  async run(batch: DataBatch, own?: ModuleArgument[]): Promise<Computed> {
    const staged = () => ({ ...this.#staging.batch(withInputTypes(batch, this.#ownInputs)), ids: Array.from(batch.ids) })
    const samples = this.dataset === undefined ? staged() : samplesOf(batch)
    const { result, payload } = await this.#python.call('predict', { batch: { ...samples, arguments: own }, ...this.#request })
    const computed: Computed = { outputs: {}, labels: batch.labels }
    let offset = 0
    for (const { name, type, shape } of result.tensors) {
      const data = new (type === 'int32' ? Int32Array : Float32Array)(shape.reduce((a, b) => a * b, 1))
      offset += payload.copy(new Uint8Array(data.buffer), 0, offset)
      if (name === '') computed.labels = { data, shape }
      else computed.outputs[name] = { type, data, shape }
    }
    return { ...computed, ...(result.loss && { loss: { ...result.loss, sum: Number(result.loss.sum) } }) }
  }

  async close(): Promise<void> {
    await this.#python.close()
    this.#staging.close()
  }
}
