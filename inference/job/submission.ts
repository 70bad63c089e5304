import { copyFile, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { startOf } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import {
  checkTestedData,
  type DataBatch,
  type DataFolders,
  type Dataset,
  type ModelDescription,
  openInBackground,
  parseUri,
  SPLIT_OPTIONS,
  sampleSize,
  withOptions,
  withPreset
} from '../../datasets/index.ts'
import { MAX_PARTS } from '../../jobs/coordinator/parts.ts'
import type { Submission } from '../../jobs/index.ts'
import { linkOrCopy } from '../../system/disk/index.ts'
import { checkOwnDataOptions } from '../../training/engines/pytorch/index.ts'
import { isOwnData, PYTORCH_ENGINE } from '../../training/names/pytorch.ts'
import { type ModelNode, type ModelPython, packModelEnvironment, withPackageAdvice } from '../environment.ts'
import { feedsOf } from '../feeds.ts'
import { findPytorchRun, PytorchModel, type PytorchRun, type PytorchSettings } from '../pytorch-model.ts'
import { interpret, keptColumns, type ScoresInfo } from '../scores.ts'
import { isCaffeNet, openTrainedModel, openUndescribed, recoverDescription, undescribedWarning } from '../trained-model.ts'
import { CODE_FILE, dataOptions, MODEL_FILE, PLAN_FILE, type Plan, WEIGHTS_FILE } from './plan.ts'
import type { InferenceRecord } from './records.ts'

const MAX_BATCH = 256
/** By default a batch has at most this many input values, and at most this many scores. */
const MAX_BATCH_VALUES = 2 ** 22
/** Each worker gets about this many parts, so that fast devices take more of the work and a lost node takes little with it. */
const PARTS_PER_WORKER = 12
/** Large data is divided into parts of at most this many samples, as long as the number of parts allows it. */
const MAX_PART_SIZE = 8192

type Spec = InferenceRecord['spec']

/** A model of any format that has been opened with the job's data. */
interface Opened {
  dataset: Dataset
  data: string
  loss: string | undefined
  description: ModelDescription | undefined
  /** Whether the model was trained without recording how its data was preprocessed. */
  isUndescribed: boolean
  pytorch?: PytorchSettings
  /** Checks that the model takes a batch. @throws InvalidParametersError */
  check(batch: DataBatch): Promise<ScoresInfo>
  /** Writes the model into the job's folder, and returns the names of its files. */
  store(): Promise<string[]>
  close(): Promise<void>
}

async function openOnnx(given: Spec, { folder, signal, warnings }: Submission, folders: DataFolders): Promise<Opened> {
  const open = (input?: Dataset) => openTrainedModel(given.model, { weights: given.weights, signal, input })
  // A Caffe net is converted for the shape and the scaling of the data.
  const trained = isCaffeNet(given.model) ? undefined : await open()
  const named = given.data ?? trained?.data
  if (named === undefined) throw new InvalidParametersError(`${given.model} does not name its data; pass --data`)
  const loss = given.loss ?? trained?.loss
  // The training data is not shared with the job.
  const unshared = { ...folders, manifest: undefined, signal, locate: startOf }
  const description = trained && (await recoverDescription(trained, unshared, warning => warnings.push(warning)))
  // Without a description, the data's preset decides what the model receives.
  const isPresetOpen = description === undefined && given.data !== undefined
  const uri = isPresetOpen ? withPreset(named, { isShared: folders.manifest !== undefined }) : named
  const openData = (uri: string) =>
    openInBackground(uri, { ...folders, ...dataOptions(description, { ...given, loss }), signal, locate: startOf })
  const isUndescribed = trained !== undefined && description === undefined
  const { dataset, uri: data } = isUndescribed ? await openUndescribed(trained.onnx, uri, openData) : { dataset: await openData(uri), uri }
  try {
    const { onnx } = trained ?? (await open(dataset))
    for (const layer of given.layers ?? []) onnx.layerValue(layer)
    return {
      ...{ dataset, data, loss, description, isUndescribed },
      async check(batch) {
        feedsOf(onnx, dataset, batch)
        return onnx
      },
      store: () => onnx.write(folder, MODEL_FILE),
      close: () => dataset.close()
    }
  } catch (error) {
    await dataset.close()
    throw error
  }
}

async function openPytorch(
  given: Spec,
  submission: Submission,
  folders: DataFolders,
  run: PytorchRun,
  python: ModelPython
): Promise<Opened> {
  const { folder, signal } = submission
  const { data = run.data, loss = run.loss } = given
  const ownData = isOwnData(data)
  if (ownData) checkOwnDataOptions(data)
  const description = ownData ? undefined : run.description
  const spec = { ...given, loss }
  const device = { provider: 'cpu', threads: 1, scratch: join(folder, 'model'), isTrial: true }
  const model = await PytorchModel.open({ ...python, run: { ...run, description }, spec, ownData, ...device, signal })
  try {
    const dataset =
      model.dataset ?? (await openInBackground(data, { ...folders, ...dataOptions(description, spec), signal, locate: startOf }))
    submission.requires.push(`engine:${PYTORCH_ENGINE}`)
    return {
      ...{ dataset, data, loss, description, isUndescribed: description === undefined, pytorch: run.settings },
      check: async batch => ({ scores: Object.values((await model.run(batch)).outputs)[0]! }),
      async store() {
        await Promise.all([copyFile(run.code, join(folder, CODE_FILE)), linkOrCopy(run.weights, join(folder, WEIGHTS_FILE))])
        return [CODE_FILE, WEIGHTS_FILE]
      },
      close: async () => void (await Promise.all([model.close(), dataset.close()]))
    }
  } catch (error) {
    await model.close()
    throw error
  }
}

/** Whether the user wants a row for each sample of the data that they have named, but that has been divided as in training. */
function lacksNamedSamples({ task, data, split }: Spec, { dataset, description }: Opened): boolean {
  if (task === 'test' || data === undefined || split !== undefined || dataset.train.count === 0 || dataset.test.count === 0) return false
  if (parseUri(data).options.some(([name]) => SPLIT_OPTIONS.includes(name))) return false
  const hasOtherTestData = description !== undefined && parseUri(description.data).options.some(([name]) => name === 'test-data')
  return dataset.contents?.isHeldOut === true || hasOtherTestData
}

/** Checks the model and the data against each other, and copies the model into the job's folder. */
export async function prepareJob(submitted: Spec, submission: Submission, folders: DataFolders, node: ModelNode) {
  // These two reach the workers through the plan.
  const { shard: _shard, pipeline: _pipeline, ...given } = submitted
  const { folder, signal, warnings, workers } = submission
  await mkdir(join(folder, 'model'), { recursive: true })
  if (given.keep !== undefined && given.task !== 'predict') throw new InvalidParametersError('keep applies only to predictions')
  const run = await findPytorchRun(given.model, submitted)
  const { names, ...python } = await packModelEnvironment(given, run, node, submission)
  const open = (spec: Spec) => {
    const opening = run === undefined ? openOnnx(spec, submission, folders) : openPytorch(spec, submission, folders, run, python)
    return opening.catch(withPackageAdvice(given, run))
  }
  let model = await open(given)
  if (lacksNamedSamples(given, model)) {
    await model.close()
    model = await open({ ...given, data: withOptions(model.data, [['test-fraction', '0']]) })
  }
  const { dataset, data, loss, description, pytorch } = model
  try {
    const split = given.split ?? (dataset.test.count > 0 ? 'test' : 'train')
    const samples = dataset[split].count
    if (samples === 0) throw new InvalidParametersError(`${data} has no ${split} split; omit --split to use the samples that it has`)
    if (given.task === 'test' && !dataset.labelled) {
      throw new InvalidParametersError(`${data} has no labels, which a test needs; name their column with --label, or use mesh predict`)
    }
    const first = await dataset[split].load([0], { signal })
    if (given.task === 'test' || split === 'test') {
      warnings.push(...checkTestedData(description, dataset, given.task === 'test' && given.split === undefined))
    }
    const info = await model.check(first)
    // This throws if the columns cannot be kept.
    keptColumns(first, given.keep)
    warnings.push(...(dataset.notes ?? []))
    if (given.task !== 'test' && given.split === undefined && split === 'test') {
      warnings.push(`this uses the test split, ${samples} of ${samples + dataset.train.count} samples; --split train selects the others`)
    }
    if (model.isUndescribed && (dataset.scaling !== undefined || dataset.preprocessing !== undefined)) {
      warnings.push(undescribedWarning(given.model))
    }

    const sampleValues = Math.max(
      sampleSize(dataset.shape),
      Math.abs(sampleSize(info.scores.shape.slice(1))),
      dataset.classes * (dataset.positions ?? 1)
    )
    const batch = given.batch ?? Math.max(1, Math.min(MAX_BATCH, Math.floor(MAX_BATCH_VALUES / sampleValues), Math.ceil(samples / workers)))
    const wanted = Math.min(MAX_PARTS, Math.max(workers * PARTS_PER_WORKER, samples / MAX_PART_SIZE))
    const partSize = Math.ceil(samples / wanted / batch) * batch
    const interpretation = interpret(info, description ?? dataset, loss)
    const plan: Plan = { interpretation, description, parts: Math.ceil(samples / partSize), pytorch }
    await writeFile(join(folder, PLAN_FILE), JSON.stringify(plan))
    const inputs = await submission.addInputs([...(await model.store()), ...names, PLAN_FILE])
    return { spec: { ...given, data, split, batch, loss }, samples, partSize, digest: dataset.fingerprint.digest, inputs }
  } finally {
    await model.close()
  }
}
