import { existsSync } from 'node:fs'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { NotFoundError } from '../common/index.ts'
import { type DataBatch, type Dataset, joinUri, openDataset } from '../datasets/index.ts'
import { checkPython } from '../training/engines/pytorch/index.ts'
import { checkTakesRequirements, packModelEnvironment, withPackageAdvice } from './environment.ts'
import { feedsOf } from './feeds.ts'
import { dataOptions } from './job/plan.ts'
import { Predictor } from './predictor.ts'
import { findPytorchRun, PytorchModel, type PytorchRun } from './pytorch-model.ts'
import { type Interpretation, interpret, keptColumns, predictionsOf, type ScoresInfo, withId } from './scores.ts'
import {
  isCaffeNet,
  openTrainedModel,
  openUndescribed,
  recoverDescription,
  type TrainedModel,
  undescribedWarning
} from './trained-model.ts'
import type { InferenceSpec, OutputTensor, ResultBatch, ResultColumn } from './types.ts'

const BATCH = 32

export interface PredictFilesOptions extends Pick<InferenceSpec, 'shard' | 'pipeline'> {
  /** The path of the `.caffemodel` file of a Caffe net. */
  weights?: string
  /** The loss that the model was trained with. @default the one in its description */
  loss?: string
  /** The columns of the files that are copied to the results. */
  keep?: string[]
  /** The interpreter that runs a PyTorch model. */
  python?: string
  /** As for a job. The packages are installed into a virtual environment in the folder `environments`. */
  requirements?: string
  environments?: string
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
  const { weights, keep, cwd = '.', signal, onWarning = () => {} } = options
  const missing = files.find(file => !existsSync(resolve(cwd, file)))
  if (missing !== undefined)
    throw new NotFoundError(`there is no file ${missing}; to read a URL or a built-in dataset, pass it with --data`)
  const run = await findPytorchRun(model, options)
  checkTakesRequirements({ model, requirements: options.requirements }, run)
  const trained = run !== undefined || isCaffeNet(model) ? undefined : await openTrainedModel(model, { weights, signal })
  const loss = options.loss ?? (run ?? trained)?.loss
  const description = run?.description ?? (trained && (await recoverDescription(trained, { signal }, onWarning)))
  if ((run ?? trained) !== undefined && description === undefined) onWarning(undescribedWarning(model))
  let scorer: Scorer | undefined
  try {
    for (const file of files) {
      const uri = joinUri({ location: resolve(cwd, file), options: [] })
      const open = (uri: string) => openDataset(uri, { ...dataOptions(description, { task: 'predict', loss, keep }), signal })
      const isUndescribed = trained !== undefined && description === undefined
      const dataset = isUndescribed ? (await openUndescribed(trained.onnx, uri, open)).dataset : await open(uri)
      try {
        for (const note of dataset.notes ?? []) onWarning(note)
        scorer ??= await (run === undefined
          ? onnxScorer(trained ?? (await openTrainedModel(model, { weights, signal, input: dataset })))
          : pytorchScorer(model, run, options).catch(withPackageAdvice(options, run)))
        for (const split of [dataset.train, dataset.test]) {
          for (let start = 0; start < split.count; start += BATCH) {
            const indices = Array.from({ length: Math.min(BATCH, split.count - start) }, (_, i) => start + i)
            const batch = await split.load(indices, { signal })
            const { scores, info } = await scorer.score(dataset, batch)
            const interpretation = interpret(info, description ?? dataset, loss)
            const values = dataset.train.count + dataset.test.count === 1 ? [file] : (await split.ids(indices)).map(id => `${file}:${id}`)
            const id: ResultColumn = { name: 'id', type: 'string', values }
            const columns = [...withId(id, keptColumns(batch, keep)), ...predictionsOf(scores, interpretation)]
            yield { count: indices.length, columns, interpretation }
          }
        }
      } finally {
        await dataset.close()
      }
    }
  } finally {
    await scorer?.close()
  }
}

interface Scorer {
  score(dataset: Dataset, batch: DataBatch): Promise<{ scores: OutputTensor; info: ScoresInfo }>
  close(): Promise<void>
}

async function onnxScorer({ onnx }: TrainedModel): Promise<Scorer> {
  const { name } = onnx.scores
  const predictor = await Predictor.load(onnx, { outputs: [name] })
  return {
    score: async (dataset, batch) => ({ scores: (await predictor.run(feedsOf(onnx, dataset, batch)))[name]!, info: onnx }),
    close: () => predictor.close()
  }
}

async function pytorchScorer(path: string, run: PytorchRun, options: PredictFilesOptions): Promise<Scorer> {
  const python = options.python && (await checkPython(options.python)).python
  // The run folder may be read-only.
  const scratch = await mkdtemp(join(tmpdir(), 'gradmesh-model-'))
  const clean = () => rm(scratch, { recursive: true, force: true })
  const { requirements, environments = join(scratch, 'environments'), signal } = options
  const open = async (): Promise<PytorchModel> => {
    const warnings: string[] = []
    const { names: _, ...own } = await packModelEnvironment(
      { model: path, requirements },
      run,
      { python, environments },
      { folder: scratch, signal, warnings }
    )
    for (const warning of warnings) options.onWarning?.(warning)
    return await PytorchModel.open({ ...own, run, ownData: false, provider: 'cpu', threads: 1, scratch, signal, spec: { task: 'predict' } })
  }
  const model = await open().catch(async error => {
    await clean()
    throw error
  })
  return {
    async score(_, batch) {
      const scores = (await model.run(batch)).outputs['scores']!
      return { scores, info: { scores } }
    },
    close: () => model.close().finally(clean)
  }
}
