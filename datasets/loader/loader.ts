import { isPlainBuiltIn } from '../built-in.ts'
import { openDataset } from '../open.ts'
import { sampleSize } from '../splits.ts'
import type { DataBatch, Dataset } from '../types.ts'
import { parseUri } from '../uri.ts'
import { type BackgroundOptions, openInThread } from './background.ts'
import { EpochReader } from './epoch-reader.ts'
import type { BatchRange } from './messages.ts'
import type { ThreadClient } from './thread-client.ts'

const PREFETCH_BATCHES = 8
/** Prefetched batches take about this much memory at most, but two batches are always allowed. */
const PREFETCH_BYTES = 96 * 2 ** 20
const STARVED_INTERVAL_MS = 250

/** Reads a training job's batches in the background. */
export interface Loader {
  /** The dataset. Its splits load their samples in the background too, without random transforms. */
  readonly dataset: Dataset
  /** Returns a training batch, with the random transforms applied. The caller owns its buffers. */
  batch(range: BatchRange): Promise<DataBatch>
  /**
   * Announces the batches that will probably be requested next, the earliest first. It replaces the previous announcement. Announce
   * {@link Loader.depth} batches if they are known. A wrong guess costs only time. `pieces` is the number of micro-batches that a
   * batch will be computed in, if the job's settings do not fix it.
   */
  prefetch(ranges: (BatchRange & { pieces?: number })[]): void
  readonly depth: number
  /** Stops the loader and closes its dataset. */
  close(): Promise<void>
}

export interface LoaderOptions extends BackgroundOptions {
  /** The job's seed, which determines the sample order and the random transforms. */
  jobSeed: number | string
  /** The number of epochs in the job. */
  epochs: number
}

/**
 * Opens a dataset for training. It accepts the same URIs and throws the same errors as `openDataset`. A built-in dataset is in memory, and
 * copying a batch from there is faster than asking another thread for it.
 */
export async function openLoader(uri: string, { jobSeed, epochs, ...options }: LoaderOptions): Promise<Loader> {
  if (!isPlainBuiltIn(parseUri(uri))) {
    const { dataset, thread } = await openInThread(uri, options)
    return new PrefetchingLoader(dataset, thread, jobSeed, epochs)
  }
  const dataset = await openDataset(uri, options)
  const reader = new EpochReader(dataset.train, jobSeed, epochs)
  return { dataset, depth: 0, batch: range => reader.batch(range), prefetch() {}, close: () => dataset.close() }
}

/** Like `openDataset`, but files are indexed and decoded in another thread. The caller must close the dataset. */
export async function openInBackground(uri: string, options: BackgroundOptions = {}): Promise<Dataset> {
  return isPlainBuiltIn(parseUri(uri)) ? await openDataset(uri, options) : (await openInThread(uri, options)).dataset
}

interface Prefetched {
  batch: Promise<DataBatch>
  ready: boolean
  /** The number of the last announcement that contained the batch. */
  announcement: number
}

class PrefetchingLoader implements Loader {
  readonly dataset: Dataset
  readonly depth = PREFETCH_BATCHES
  readonly #thread: ThreadClient
  readonly #job: { seed: number | string; epochs: number }
  readonly #prefetched = new Map<string, Prefetched>()
  #announcements = 0
  #starvedAt = 0

  constructor(dataset: Dataset, thread: ThreadClient, seed: number | string, epochs: number) {
    this.dataset = dataset
    this.#thread = thread
    this.#job = { seed, epochs }
  }

  batch(range: BatchRange): Promise<DataBatch> {
    const entry = this.#prefetched.get(keyOf(range))
    this.#prefetched.delete(keyOf(range))
    if (entry?.ready !== true && performance.now() - this.#starvedAt > STARVED_INTERVAL_MS) {
      this.#starvedAt = performance.now()
      this.#thread.starved()
    }
    return entry?.batch ?? this.#request(range)
  }

  prefetch(ranges: BatchRange[]): void {
    const announcement = ++this.#announcements
    const sampleBytes = 4 * sampleSize(this.dataset.shape)
    let bytes = 0
    for (const [i, range] of ranges.slice(0, PREFETCH_BATCHES).entries()) {
      bytes += (range.end - range.start) * sampleBytes
      if (i >= 2 && bytes > PREFETCH_BYTES) break
      const entry = this.#prefetched.get(keyOf(range)) ?? this.#start(range)
      entry.announcement = announcement
    }
    // A batch survives one announcement without it, because the caller may announce the following batches before it takes the current one.
    for (const [key, entry] of this.#prefetched) if (entry.announcement < announcement - 1) this.#prefetched.delete(key)
  }

  close(): Promise<void> {
    this.#prefetched.clear()
    return this.dataset.close()
  }

  #start(range: BatchRange): Prefetched {
    const entry: Prefetched = { batch: this.#request(range), ready: false, announcement: 0 }
    // An error is thrown when the batch is taken. If it never is, the error does not matter.
    entry.batch.then(
      () => {
        entry.ready = true
      },
      () => {}
    )
    this.#prefetched.set(keyOf(range), entry)
    return entry
  }

  #request({ epoch, start, end }: BatchRange): Promise<DataBatch> {
    return this.#thread.call('batch', { range: { epoch, start, end }, ...this.#job })
  }
}

function keyOf({ epoch, start, end }: BatchRange): string {
  return `${epoch} ${start} ${end}`
}
