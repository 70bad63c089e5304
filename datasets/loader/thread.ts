// The loader's threads start here. A dataset's thread opens the files and answers requests for batches. A decode worker only encodes records.
import { workerData } from 'node:worker_threads'
import { invariant } from '../../common/index.ts'
import { connectToParent, type Handlers, type IncomingCall, Peer, type Port, threadPort } from '../../system/ipc/index.ts'
import { openParts } from '../open-parts.ts'
import { type EncodedBatch, encodingNamed, LocalEncoder } from '../records/batch-encoder.ts'
import { RecordDataset } from '../records/record-dataset.ts'
import { createStorage } from '../storage/index.ts'
import type { Dataset } from '../types.ts'
import { parseUri } from '../uri.ts'
import { DecodePool } from './decode-pool.ts'
import { EpochReader } from './epoch-reader.ts'
import type { LoaderParent, LoaderThread, OpenedDataset, OpenRequest, ThreadData } from './messages.ts'

const PROGRESS_INTERVAL_MS = 100

const { port, flag, module } = workerData as ThreadData
let dataset: Dataset | RecordDataset | undefined
let opening: Promise<OpenedDataset> | undefined
let reader: EpochReader | undefined
let pool: DecodePool | undefined
let encoder: LocalEncoder | undefined

async function open({ uri, options, plan, workers }: OpenRequest, signal: AbortSignal): Promise<OpenedDataset> {
  let reportedAt = 0
  const onProgress = (done: number, total: number) => {
    if (done < total && performance.now() - reportedAt < PROGRESS_INTERVAL_MS) return
    reportedAt = performance.now()
    parent.notify('progress', [done, total])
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
  const isDecoded = dataset.plan.imageDigest !== undefined
  if (fixed && !isDecoded && preprocessing.inputs.some(input => encodingNamed(input.encoding).expensive)) {
    pool = new DecodePool(dataset.encoder, preprocessing, new URL(module), workers)
    dataset.encoder = pool
  }
  return { info, blocks: { train: train.blocks, test: test.blocks } }
}

function opened(): Dataset | RecordDataset {
  invariant(dataset !== undefined, 'a dataset is opened before it is read')
  return dataset
}

/** Moves the tensors of a batch to the caller instead of copying them. */
function moved<Batch extends Pick<EncodedBatch, 'inputs' | 'labels'>>(batch: Batch, { transfer }: IncomingCall): Batch {
  for (const { data } of [...Object.values(batch.inputs), batch.labels]) transfer.push(data.buffer)
  return batch
}

const handlers: Handlers<LoaderThread> = {
  calls: {
    open(request, { signal }) {
      opening = open(request, signal)
      return opening
    },
    load: async ({ split, ids, training }, call) => moved(await opened()[split].load(ids, { training, signal: call.signal }), call),
    ids: ({ split, indices }) => opened()[split].ids(indices),
    async batch({ range, seed, epochs }, call) {
      reader ??= new EpochReader(opened().train, seed, epochs)
      return moved(await reader.batch(range, call.signal), call)
    },
    matches: digest => opened().matches(digest),
    async prepare(preprocessing) {
      encoder = await LocalEncoder.create(preprocessing)
    },
    async encode({ columns, ids, training }, call) {
      invariant(encoder !== undefined, 'a decode worker is prepared before it encodes')
      return moved(await encoder.encode(columns, ids, training), call)
    },
    async close() {
      parent.abortIncoming()
      await Promise.allSettled([opening])
      await pool?.close()
      await dataset?.close()
    }
  },
  notices: { starved: () => pool?.starved() }
}

/** Wakes the blocked caller after each reply. */
const blockingPort: Port = {
  ...threadPort(port),
  send(message, transfer = []) {
    port.postMessage(message, transfer)
    Atomics.store(flag, 0, 1)
    Atomics.notify(flag, 0)
  }
}

const parent = connectToParent<LoaderParent, LoaderThread>(handlers)
new Peer<LoaderParent, LoaderThread>(blockingPort, handlers)
