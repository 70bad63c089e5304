/** The compute thread of an inference worker. A batch blocks its thread, which would otherwise delay the worker's heartbeats. */
import { once } from 'node:events'
import { createWriteStream, readFileSync } from 'node:fs'
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { finished } from 'node:stream/promises'
import { workerData } from 'node:worker_threads'
import { startOf } from '../../actors/index.ts'
import { GradmeshError, MalformedError, NotFoundError } from '../../common/index.ts'
import { type DataBatch, type Dataset, openInBackground, type Split } from '../../datasets/index.ts'
import { partName } from '../../jobs/coordinator/parts.ts'
import { createAtomically } from '../../system/disk/index.ts'
import { connectToParent, type Side } from '../../system/ipc/index.ts'
import { isOwnData } from '../../training/names/pytorch.ts'
import { feedsOf } from '../feeds.ts'
import { baselineColumns, measure, ownLossColumns } from '../metrics.ts'
import { OnnxModel } from '../onnx-model.ts'
import { Predictor } from '../predictor.ts'
import { type Computed, PytorchModel, type PytorchModelInit, type PytorchSettings } from '../pytorch-model.ts'
import { classColumn, floatsOf, keptColumns, predictionsOf, scalingOf, targetScale, unscaled, widthOf, withId } from '../scores.ts'
import type { ResultBatch, ResultColumn } from '../types.ts'
import { encodeFrame } from './frames.ts'
import type { InferenceInit, ThreadParent } from './messages.ts'
import { CODE_FILE, dataOptions, INVALID_INPUT, MODEL_FILE, PLAN_FILE, type Plan, WEIGHTS_FILE } from './plan.ts'
import { inferenceRecord } from './records.ts'

/** The number of batches that are loaded while one is computed. */
const BATCHES_AHEAD = 2

const { job, folder, provider, threads, data, python, env } = workerData as InferenceInit
const { spec, samples, partSize, digest } = inferenceRecord.decode(job)
const { description, interpretation, pytorch }: Plan = JSON.parse(readFileSync(join(folder, PLAN_FILE), 'utf8'))
const parent = connectToParent<ThreadParent, Side>()

interface Loading {
  part: number
  size: number
  isLast: boolean
  loaded: Promise<Loaded>
}

/** A batch without the samples that could not be read. It is absent if none could be read. */
interface Loaded {
  batch?: DataBatch
  ids: (string | number)[]
  skipped?: string[]
}

/** Requests one part after another, and starts to load each of their batches. */
async function* batchesOf(split: Split): AsyncGenerator<Loading> {
  for (;;) {
    const part = await parent.call('claim', undefined)
    if (part === undefined) return
    const end = Math.min(samples, (part + 1) * partSize)
    for (let start = part * partSize; start < end; start += spec.batch) {
      const indices = Array.from({ length: Math.min(spec.batch, end - start) }, (_, i) => start + i)
      const loaded = load(split, indices)
      // The error is thrown when this batch's turn comes.
      loaded.catch(() => {})
      yield { part, size: indices.length, isLast: start + indices.length === end, loaded }
    }
  }
}

async function load(split: Split, indices: number[]): Promise<Loaded> {
  if (indices.length === 0) return { ids: [] }
  const [batch, ids] = await Promise.all([split.load(indices), split.ids(indices)])
  if (!batch.skipped?.length) return { batch, ids }
  const readable: number[] = []
  for (const index of indices) if (!(await split.load([index])).skipped?.length) readable.push(index)
  if (readable.length === indices.length) throw new GradmeshError(`a sample could be read only at times: ${batch.skipped[0]}`)
  return { ...(await load(split, readable)), skipped: batch.skipped }
}

/** A model and the data that it is applied to. */
interface Opened {
  dataset: Dataset
  run(batch: DataBatch): Promise<Computed>
}

async function compute({ dataset, run }: Opened, { batch, ids, skipped }: Loaded): Promise<ResultBatch> {
  if (batch === undefined) return { count: 0, columns: [], skipped }
  const { count } = batch
  const { outputs, labels, loss } = await run(batch)
  for (const [name, { shape }] of Object.entries(outputs)) {
    if (shape[0] !== count)
      throw new MalformedError(`'${name}' has the shape [${shape.join(', ')}], which has no row for each of ${count} samples`)
  }
  const result = (columns: ResultColumn[]): ResultBatch => ({ count, columns, ...(skipped && { skipped }) })
  const [scores] = Object.values(outputs)
  const id: ResultColumn = { name: 'id', type: typeof ids[0] === 'string' ? 'string' : 'integer', values: ids }
  if (spec.task === 'test')
    return result([
      ...measure(scores!, labels, interpretation),
      ...(loss ? ownLossColumns(loss, count) : []),
      ...baselineColumns(batch),
      id
    ])
  if (spec.task === 'predict') return result([...withId(id, keptColumns(batch, spec.keep)), ...predictionsOf(scores!, interpretation)])
  const layers = spec.layers!.map((name): ResultColumn => {
    const values = floatsOf(outputs[name]!)
    return { name, type: 'float', width: values.length / count, values }
  })
  if (!dataset.labelled) return result([id, ...layers])
  const label: ResultColumn =
    labels.data instanceof Int32Array
      ? classColumn('label', labels.data, count, dataset.classNames)
      : { name: 'label', type: 'float', ...widthOf(labels.data, count), values: unscaled(labels.data, scalingOf(targetScale(dataset))) }
  return result([id, ...layers, label])
}

/** @param own - the dataset of a PyTorch model's file, if the job uses that */
async function openData(own?: Dataset): Promise<Dataset> {
  const dataset = own ?? (await openInBackground(spec.data, { ...data, ...dataOptions(description, spec), locate: startOf }))
  if (await dataset.matches(digest)) return dataset
  throw new MalformedError(`${spec.data} on this node differs from the data that the job was submitted with; make the copies identical`)
}

async function openPredictor(): Promise<Predictor> {
  const model = await OnnxModel.read(join(folder, MODEL_FILE), { name: spec.model })
  const logits = spec.task === 'test' && interpretation.activated
  return await Predictor.load(model, { provider, threads, logits, layers: spec.layers, outputs: [model.scores.name] })
}

async function openOnnx(): Promise<Opened | undefined> {
  // Data that cannot be opened is this node's problem, because the submitting node has opened it.
  const [dataset, predictor] = await Promise.all([
    openData().catch(error => fail(error, 'elsewhere')),
    openPredictor().catch(error => fail(error, isInvalidInput(error) ? 'nothing' : 'elsewhere'))
  ])
  if (!dataset || !predictor) return undefined
  return { dataset, run: async batch => ({ outputs: await predictor.run(feedsOf(predictor.model, dataset, batch)), labels: batch.labels }) }
}

async function openPytorch(settings: PytorchSettings): Promise<Opened> {
  const run = { code: join(folder, CODE_FILE), weights: join(folder, WEIGHTS_FILE), settings, description }
  const log: PytorchModelInit['log'] = (level, lines) => parent.notify('log', { level, lines })
  const model = await PytorchModel.open({ python, env, run, spec, ownData: isOwnData(spec.data), provider, threads, log })
  return { dataset: await openData(model.dataset), run: batch => model.run(batch) }
}

async function work(opened: Opened): Promise<void> {
  await mkdir(join(folder, 'parts'), { recursive: true })
  const queue = Readable.from(batchesOf(opened.dataset[spec.split]), { highWaterMark: BATCHES_AHEAD })
  // The queue ends only after a whole part. Each turn of the outer loop takes the batches of one part from it.
  const batches: AsyncIterableIterator<Loading> = queue[Symbol.asyncIterator]()
  for await (const first of batches) {
    await createAtomically(join(folder, partName(first.part)), async temporary => {
      const file = createWriteStream(temporary, { highWaterMark: 2 ** 22 }).on('error', error => fail(error, 'restart'))
      for (let batch = first; ; batch = (await batches.next()).value) {
        const frame = encodeFrame(await compute(opened, await batch.loaded))
        if (!file.write(Buffer.concat(frame))) await once(file, 'drain')
        parent.notify('computed', batch.size)
        if (batch.isLast) return await finished(file.end())
      }
    })
    parent.notify('written', first.part)
  }
}

function fail(error: unknown, remedy: 'restart' | 'elsewhere' | 'nothing'): void {
  const { message } = error as Error
  parent.notify('failed', { message: remedy === 'nothing' ? `${INVALID_INPUT}${message}` : message, remedy })
}

function isInvalidInput(error: unknown): boolean {
  return error instanceof GradmeshError && error.exitCode === 2 && !(error instanceof NotFoundError)
}

// The code of a PyTorch model has run on the submitting node, so a failure to load it is this node's problem, such as a missing package.
const opening = pytorch === undefined ? openOnnx() : openPytorch(pytorch).catch(error => fail(error, 'elsewhere'))
// A bundle cannot have a top-level await. A rejection is unhandled on purpose, and ends the thread with that error.
void opening.then(opened => opened && work(opened).catch(error => fail(error, isInvalidInput(error) ? 'nothing' : 'restart')))
