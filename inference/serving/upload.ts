import { mkdtemp, realpath, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { GradmeshError, InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { type Dataset, openDataset, readsSound } from '../../datasets/index.ts'
import { feedsOf } from '../feeds.ts'
import type { OnnxModel } from '../onnx-model.ts'
import { keptColumns, predictionsOf } from '../scores.ts'
import { cellOf } from '../writers.ts'
import type { ServedModel } from './served-model.ts'
import { type ElementType, fromRaw, toRaw } from './tensors.ts'

type Model = Pick<ServedModel, 'name' | 'signature' | 'run'>

const MAX_SAMPLES = 10_000
/** These bound the work of decoding the sound of one request. */
const SOUND_LIMITS = { clips: 64, sampleRate: 192_000 }
/** Samples are decoded this many at a time, which bounds the memory of a request. */
const SAMPLES_PER_BATCH = 64

export interface Prediction {
  /** A class, by name if the model has class names, or a regression value. It is a list if a sample has several. */
  prediction: unknown
  /** The probability of each class, or the regression values. */
  scores: number[]
  /** The columns that were kept. */
  [column: string]: unknown
}

/**
 * Reads a file as the model's training data was read, and predicts each of its samples.
 *
 * @param extension - the extension that tells the file's format, such as `csv`
 * @param keep - the columns that are copied to each prediction
 * @param earlier - the number of samples in the request's earlier files
 * @returns the predictions, and a warning for each value that had to be reinterpreted, such as an unknown category
 * @throws InvalidParametersError or MalformedError if the file does not fit the model
 */
export async function predictUpload(
  model: Model,
  content: Uint8Array,
  extension: string,
  keep: string[] = [],
  earlier = 0
): Promise<{ predictions: Prediction[]; warnings: string[] }> {
  const { description } = model.signature
  if (description === undefined) {
    throw new InvalidParametersError(`the model '${model.name}' does not describe its preprocessing; send tensors to its infer route`)
  }
  // Reading the upload as a dataset guarantees the same preprocessing as in training and in `mesh predict`.
  const folder = await realpath(await mkdtemp(join(tmpdir(), 'gradmesh-upload-')))
  let dataset: Dataset | undefined
  try {
    const path = join(folder, `upload.${extension}`)
    await writeFile(path, content)
    // An upload may contain paths, as a list of images does, but it must not make the server read its own files.
    const folders = { dataRoots: [folder], cache: join(folder, '.cache') }
    dataset = await openDataset(path, { describedBy: description, labels: 'none', keep, soundLimits: SOUND_LIMITS, ...folders })
    if (readsSound(dataset) && earlier + dataset.train.count > SOUND_LIMITS.clips) {
      throw new TooLargeError(`the request has more than ${SOUND_LIMITS.clips} clips; send several requests, or use mesh predict`)
    }
    const warnings = (dataset.notes ?? []).map(note => note.replaceAll(`${folder}/`, ''))
    return { predictions: await predictAll(model, dataset, keep), warnings }
  } catch (error) {
    // The client does not know the temporary folder.
    if (error instanceof GradmeshError && error.message.includes(folder)) error.message = error.message.replaceAll(`${folder}/`, '')
    throw error
  } finally {
    await dataset?.close()
    await rm(folder, { recursive: true, force: true })
  }
}

async function predictAll(model: Model, dataset: Dataset, keep: string[]): Promise<Prediction[]> {
  const { inputs, scores, interpretation } = model.signature
  const { count } = dataset.train
  if (dataset.test.count > 0) throw new InvalidParametersError('the upload has a training split and a test split; send one of them')
  if (count > MAX_SAMPLES) throw new TooLargeError(`the upload has ${count} samples, but the limit is ${MAX_SAMPLES}; use mesh predict`)
  const predictions: Prediction[] = []
  for (let start = 0; start < count; start += SAMPLES_PER_BATCH) {
    const ids = Array.from({ length: Math.min(SAMPLES_PER_BATCH, count - start) }, (_, i) => start + i)
    const batch = await dataset.train.load(ids)
    const kept = keptColumns(batch, keep)
    const feeds = feedsOf({ inputs, name: `the model '${model.name}'` } as OnnxModel, dataset, batch)
    const tensors = inputs.map(({ name, type }) => [name, toRaw(name, type as ElementType, feeds[name]!.shape, feeds[name]!.data)])
    const outputs = await model.run(Object.fromEntries(tensors))
    const [predicted, scored] = predictionsOf(fromRaw(outputs[scores]!), interpretation)
    const rowOf = (row: number) => Object.fromEntries([...kept, predicted, scored].map(column => [column.name, cellOf(column, row)]))
    predictions.push(...ids.map((_, row) => rowOf(row) as Prediction))
  }
  return predictions
}
