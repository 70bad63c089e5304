import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { type DataFolders, type Dataset, openInBackground } from '../../../datasets/index.ts'
import { sampleSize } from '../../../datasets/splits.ts'
import { MAX_PARTS } from '../../jobs/coordinator/parts.ts'
import type { Submission } from '../../jobs/index.ts'
import { startOf } from '../../runtime/index.ts'
import { feedsOf } from '../feeds.ts'
import { interpret } from '../scores.ts'
import { isCaffeNet, openTrainedModel, recoverDescription, undescribedWarning } from '../trained-model.ts'
import { dataOptions, MODEL_FILE, PLAN_FILE, type Plan } from './plan.ts'
import type { InferenceRecord } from './records.ts'

const MAX_BATCH = 256
/** By default a batch has at most this many input values, and at most this many scores. */
const MAX_BATCH_VALUES = 2 ** 22
/** Each worker gets about this many parts, so that fast devices take more of the work and a lost node takes little with it. */
const PARTS_PER_WORKER = 12
/** Large data is divided into parts of at most this many samples, as long as the number of parts allows it. */
const MAX_PART_SIZE = 8192

type Spec = InferenceRecord['spec']

/** Checks the model and the data against each other, and copies the model into the job's folder. */
export async function prepareJob(given: Spec, submission: Submission, folders: DataFolders) {
  const { folder, signal, warnings, workers } = submission
  const open = (input?: Dataset) => openTrainedModel(given.model, { weights: given.weights, signal, input })
  // A Caffe net is converted for the shape and the scaling of the data.
  const trained = isCaffeNet(given.model) ? undefined : await open()
  const data = given.data ?? trained?.data
  if (data === undefined) throw new InvalidParametersError(`${given.model} does not name its data; pass --data`)
  const loss = given.loss ?? trained?.loss
  // The training data is not shared with the job.
  const unshared = { ...folders, manifest: undefined, signal, locate: startOf }
  const description = trained && (await recoverDescription(trained, unshared, warning => warnings.push(warning)))
  const dataset = await openInBackground(data, { ...folders, ...dataOptions(description, { ...given, loss }), signal, locate: startOf })
  try {
    const { onnx } = trained ?? (await open(dataset))
    for (const layer of given.layers ?? []) onnx.layerValue(layer)
    const split = given.split ?? (dataset.test.count > 0 ? 'test' : 'train')
    const samples = dataset[split].count
    if (samples === 0) throw new InvalidParametersError(`${data} has no ${split} split; omit --split to use the samples that it has`)
    if (given.task === 'test' && !dataset.labelled) {
      throw new InvalidParametersError(`${data} has no labels, which a test needs; name their column with --label, or use mesh predict`)
    }
    feedsOf(onnx, dataset, await dataset[split].load([0], { signal }))
    warnings.push(...(dataset.notes ?? []))
    if (given.task !== 'test' && given.split === undefined && split === 'test') {
      warnings.push(`this uses the test split, ${samples} of ${samples + dataset.train.count} samples; --split train selects the others`)
    }
    if (trained !== undefined && description === undefined && (dataset.scaling !== undefined || dataset.preprocessing !== undefined)) {
      warnings.push(undescribedWarning(given.model))
    }

    const sampleValues = Math.max(
      sampleSize(dataset.shape),
      Math.abs(sampleSize(onnx.scores.shape.slice(1))),
      dataset.classes * (dataset.positions ?? 1)
    )
    const batch = given.batch ?? Math.max(1, Math.min(MAX_BATCH, Math.floor(MAX_BATCH_VALUES / sampleValues), Math.ceil(samples / workers)))
    const wanted = Math.min(MAX_PARTS, Math.max(workers * PARTS_PER_WORKER, samples / MAX_PART_SIZE))
    const partSize = Math.ceil(samples / wanted / batch) * batch
    const plan: Plan = { interpretation: interpret(onnx, description ?? dataset, loss), description, parts: Math.ceil(samples / partSize) }
    await mkdir(join(folder, 'model'), { recursive: true })
    await writeFile(join(folder, MODEL_FILE), onnx.bytes)
    await writeFile(join(folder, PLAN_FILE), JSON.stringify(plan))
    const inputs = await submission.addInputs([MODEL_FILE, PLAN_FILE])
    return { spec: { ...given, data, split, batch, loss }, samples, partSize, digest: dataset.fingerprint.digest, inputs }
  } finally {
    await dataset.close()
  }
}
