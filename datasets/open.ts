import { orderOf } from './block-order.ts'
import { blockingRead } from './loader/background.ts'
import type { SplitName } from './loader/messages.ts'
import { THREAD_MODULE, ThreadClient } from './loader/thread-client.ts'
import { openParts } from './open-parts.ts'
import { throwIfAborted } from './pace.ts'
import { RecordDataset } from './records/record-dataset.ts'
import type { Dataset, OpenOptions, Split } from './types.ts'
import { BUILT_IN_NAMES, parseUri } from './uri.ts'

/** The built-in datasets and the prefixed forms of `--data`. A bare path or URL is accepted too. */
export const datasetNames: string[] = [...BUILT_IN_NAMES, 'text:FILE', 'idx:DIR', 'cifar:DIR', 'images:DIR', 'npy:DIR', 'lmdb:DIR']

/** Closes the datasets that a program has dropped without closing them. */
const unclosed = new FinalizationRegistry<() => Promise<void>>(close => {
  // No caller is left to receive an error.
  close().catch(() => {})
})

/**
 * Opens a dataset. `uri` is the name of a built-in dataset, such as `digits` or `fashion-mnist`, or the path, glob pattern or
 * URL of files, whose format is recognized. A prefix such as `csv:` names the format, and options follow a `?`. The option
 * `preset`, which is `classic` or `standard`, decides how images are decoded and scaled.
 *
 * @example
 * const table = await openDataset('s3://bucket/patients.csv?label=diagnosis&test-fraction=0.2')
 * const { inputs, labels } = await table.train.load([0, 1, 2])
 * await table.close()
 *
 * @throws InvalidParametersError for an invalid URI or path, NotFoundError for a missing folder or file, MalformedError or TooLargeError
 * for an invalid file, and AbortedError if the signal is aborted.
 */
export async function openDataset(uri: string, options: OpenOptions = {}): Promise<Dataset> {
  const parts = parseUri(uri)
  throwIfAborted(options.signal, 'opening the dataset')
  const dataset = await openParts(parts, options)
  return dataset instanceof RecordDataset ? withBlockingRead(dataset, options) : dataset
}

/** Adds the synchronous `read` to the splits. Unless they are preloaded, its first call opens the files again in a thread that this one can wait for. */
function withBlockingRead(records: RecordDataset, { signal, onProgress, manifest, ...options }: OpenOptions): Dataset {
  const { info, plan } = records
  const resources: Resources = { records }
  const owner = {
    thread(): ThreadClient {
      if (resources.thread === undefined) {
        resources.thread = new ThreadClient(THREAD_MODULE)
        resources.thread.callBlocking('open', { uri: info.uri, options, plan })
      }
      return resources.thread
    }
  }
  const close = closerOf(resources)
  unclosed.register(owner, close)
  const split = (name: SplitName): Split => ({
    count: records[name].count,
    read: records[name].read ?? blockingRead(info, name, () => owner.thread()),
    load: (ids, settings) => records[name].load(ids, settings),
    ids: indices => records[name].ids(indices),
    order: (seed, epoch) => orderOf(records[name], seed, epoch)
  })
  return { ...info, train: split('train'), test: split('test'), matches: digest => records.matches(digest), close }
}

interface Resources {
  records: RecordDataset
  thread?: ThreadClient
}

/** This is a function of its own so that the returned closure does not keep the dataset's splits from being garbage collected. */
function closerOf(resources: Resources): () => Promise<void> {
  let closing: Promise<unknown> | undefined
  return async () => {
    closing ??= Promise.all([resources.records.close(), resources.thread?.close()])
    await closing
  }
}
