// The loader's threads start here. A dataset's thread opens the files and answers requests for batches. A decode worker only encodes records.
import { parentPort, workerData } from 'node:worker_threads'
import { invariant, toWireError } from '../../common/index.ts'
import { openParts } from '../open-parts.ts'
import { type EncodedBatch, encodingNamed, LocalEncoder } from '../records/batch-encoder.ts'
import { RecordDataset } from '../records/record-dataset.ts'
import { createStorage } from '../storage/index.ts'
import type { Dataset } from '../types.ts'
import { parseUri } from '../uri.ts'
import { DecodePool } from './decode-pool.ts'
import { EpochReader } from './epoch-reader.ts'
import type { FromThread, OpenedDataset, ThreadData, ThreadRequest, ToThread } from './messages.ts'

const PROGRESS_INTERVAL_MS = 100

const parent = parentPort!
const { port, flag, module } = workerData as ThreadData
const running = new Map<number, AbortController>()
let dataset: Dataset | RecordDataset | undefined
let opening: Promise<unknown> | undefined
let reader: EpochReader | undefined
let pool: DecodePool | undefined
let encoder: LocalEncoder | undefined

async function open(
  { uri, options, plan, workers }: Extract<ThreadRequest, { type: 'open' }>,
  signal: AbortSignal
): Promise<OpenedDataset> {
  let reportedAt = 0
  const onProgress = (done: number, total: number) => {
    if (done < total && performance.now() - reportedAt < PROGRESS_INTERVAL_MS) return
    reportedAt = performance.now()
    parent.postMessage({ progress: [done, total] } satisfies FromThread)
  }
  const [parts, settings] = [parseUri(uri), { ...options, signal, onProgress }]
  if (plan !== undefined) dataset = await RecordDataset.open(plan, createStorage(options))
  else dataset = await openParts(parts, settings)
  if (!(dataset instanceof RecordDataset)) {
    const { train, test, matches, close, ...info } = dataset
    return { info, blocks: { train: undefined, test: undefined } }
  }
  const { info, train, test } = dataset
  const { preprocessing } = dataset.plan
  const fixed = [...info.inputs, info.labels].every(tensor => !tensor.shape.includes(-1))
  if (fixed && preprocessing.inputs.some(input => encodingNamed(input.encoding).expensive)) {
    pool = new DecodePool(dataset.encoder, preprocessing, new URL(module), workers)
    dataset.encoder = pool
  }
  return { info, blocks: { train: train.blocks, test: test.blocks } }
}

async function answer(request: ThreadRequest, signal: AbortSignal): Promise<unknown> {
  switch (request.type) {
    case 'open':
      opening = open(request, signal)
      return await opening
    case 'prepare':
      encoder = await LocalEncoder.create(request.preprocessing)
      return undefined
    case 'encode':
      invariant(encoder !== undefined, 'a decode worker is prepared before it encodes')
      return await encoder.encode(request.columns, request.ids, request.training)
    case 'starved':
      return pool?.starved()
    case 'close':
      for (const controller of running.values()) controller.abort()
      await Promise.allSettled([opening])
      await pool?.close()
      return await dataset?.close()
  }
  invariant(dataset !== undefined, 'a dataset is opened before it is read')
  if (request.type === 'matches') return await dataset.matches(request.digest)
  if (request.type === 'ids') return await dataset[request.split].ids(request.indices)
  if (request.type === 'load') return await dataset[request.split].load(request.ids, { training: request.training, signal })
  reader ??= new EpochReader(dataset.train, request.seed, request.epochs)
  return await reader.batch(request.range, signal)
}

parent.on('message', async (message: ToThread) => {
  if ('abort' in message) return running.get(message.abort)?.abort()
  const { id, request, blocking } = message
  const controller = new AbortController()
  running.set(id, controller)
  const target = blocking ? port : parent
  try {
    const result = await answer(request, controller.signal)
    const batch = ['load', 'batch', 'encode'].includes(request.type) ? (result as EncodedBatch) : undefined
    const tensors = batch === undefined ? [] : [...Object.values(batch.inputs), batch.labels]
    target.postMessage(
      { id, result } satisfies FromThread,
      tensors.map(tensor => tensor.data.buffer)
    )
  } catch (error) {
    target.postMessage({ id, error: toWireError(error) } satisfies FromThread)
  }
  running.delete(id)
  if (!blocking) return
  Atomics.store(flag, 0, 1)
  Atomics.notify(flag, 0)
})
