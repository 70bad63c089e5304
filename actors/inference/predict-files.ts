import { existsSync } from 'node:fs'
import { resolve } from 'node:path'
import { NotFoundError } from '../../common/index.ts'
import { joinUri, openDataset } from '../../datasets/index.ts'
import { feedsOf } from './feeds.ts'
import { dataOptions } from './job/plan.ts'
import { Predictor } from './predictor.ts'
import { type Interpretation, interpret, predictionsOf } from './scores.ts'
import { isCaffeNet, openTrainedModel, recoverDescription, undescribedWarning } from './trained-model.ts'
import type { ResultBatch, ResultColumn } from './types.ts'

const BATCH = 32

export interface PredictFilesOptions {
  /** The path of the `.caffemodel` file of a Caffe net. */
  weights?: string
  /** The loss that the model was trained with. @default the one in its description */
  loss?: string
  /** The base of relative paths in `files`. @default the working directory */
  cwd?: string
  signal?: AbortSignal
  onWarning?(message: string): void
}

/**
 * Predicts a few local files in this process, without a job, and yields the columns `id`, `prediction` and `scores`. The id is the path as
 * it was given, followed by `:` and the sample's own id if the file holds several samples.
 *
 * @param model - the path of a run folder, an ONNX file or a Caffe net
 */
export async function* predictFiles(
  model: string,
  files: string[],
  options: PredictFilesOptions = {}
): AsyncGenerator<ResultBatch & { interpretation: Interpretation }> {
  const { weights, cwd = '.', signal, onWarning = () => {} } = options
  const missing = files.find(file => !existsSync(resolve(cwd, file)))
  if (missing !== undefined)
    throw new NotFoundError(`there is no file ${missing}; to read a URL or a built-in dataset, pass it with --data`)
  const trained = isCaffeNet(model) ? undefined : await openTrainedModel(model, { weights, signal })
  const loss = options.loss ?? trained?.loss
  const description = trained && (await recoverDescription(trained, { signal }, onWarning))
  if (trained !== undefined && description === undefined) onWarning(undescribedWarning(model))
  let predictor: Predictor | undefined
  try {
    for (const file of files) {
      const dataset = await openDataset(joinUri({ location: resolve(cwd, file), options: [] }), {
        ...dataOptions(description, { task: 'predict', loss }),
        signal
      })
      try {
        for (const note of dataset.notes ?? []) onWarning(note)
        const { onnx } = predictor
          ? { onnx: predictor.model }
          : (trained ?? (await openTrainedModel(model, { weights, signal, input: dataset })))
        predictor ??= await Predictor.load(onnx, { outputs: [onnx.scores.name] })
        const interpretation = interpret(onnx, description ?? dataset, loss)
        for (const split of [dataset.train, dataset.test]) {
          for (let start = 0; start < split.count; start += BATCH) {
            const indices = Array.from({ length: Math.min(BATCH, split.count - start) }, (_, i) => start + i)
            const outputs = await predictor.run(feedsOf(onnx, dataset, await split.load(indices, { signal })))
            const values = dataset.train.count + dataset.test.count === 1 ? [file] : (await split.ids(indices)).map(id => `${file}:${id}`)
            const id: ResultColumn = { name: 'id', type: 'string', values }
            yield { count: indices.length, columns: [id, ...predictionsOf(outputs[onnx.scores.name]!, interpretation)], interpretation }
          }
        }
      } finally {
        await dataset.close()
      }
    }
  } finally {
    await predictor?.close()
  }
}
