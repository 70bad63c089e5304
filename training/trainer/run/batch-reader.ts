import type { BatchRange, Loader } from '../../../datasets/index.ts'
import type { Batch } from '../../engines/engine.ts'
import type { Watchdog } from './watchdog.ts'

/** A trainer names at most this many skipped samples, so that a damaged dataset does not flood the job's log. */
const MAX_NAMED_SKIPS = 20

/** Reads a job's training batches from the loader, and accounts for the waiting time and for samples that could not be decoded. */
export class BatchReader {
  /** The total time that `read` has waited for data. */
  waitMs = 0
  /** Receives the warnings about skipped samples. */
  onWarning: ((message: string) => void) | undefined
  readonly #loader: Loader
  readonly #watchdog: Watchdog
  readonly #ranges = new WeakMap<Batch, BatchRange>()
  readonly #piecesOf: ((count: number, planned?: number) => number) | undefined
  #skipped = 0

  /** @param piecesOf - returns the number of micro-batches that a batch will really be computed in */
  constructor(loader: Loader, watchdog: Watchdog, piecesOf?: (count: number, planned?: number) => number) {
    this.#piecesOf = piecesOf
    this.#watchdog = watchdog
    this.#loader = loader
  }

  /** The number of batches that {@link BatchReader.prefetch} can make use of. */
  get depth(): number {
    return this.#loader.depth
  }

  async read({ epoch, start, end }: BatchRange): Promise<Batch> {
    const began = performance.now()
    const batch = await this.#watchdog.watch('reading a batch', this.#loader.batch({ epoch, start, end }))
    this.waitMs += performance.now() - began
    for (const reason of batch.skipped ?? []) {
      this.#skipped++
      // After the first few, a warning follows each time the count doubles.
      if (this.#skipped > MAX_NAMED_SKIPS && !Number.isInteger(Math.log2(this.#skipped))) continue
      this.onWarning?.(`a sample was skipped (${this.#skipped} so far on this trainer): ${reason}`)
    }
    const read = { ...batch, epoch }
    this.#ranges.set(read, { epoch, start, end })
    return read
  }

  /** Returns a function that reads a batch again, if it came from {@link BatchReader.read}. Its skipped samples count only once. */
  rereader(batch: Batch): (() => Promise<Batch>) | undefined {
    const range = this.#ranges.get(batch)
    return range && (async () => ({ ...(await this.#loader.batch(range)), epoch: range.epoch }))
  }

  /** Announces the batches that will probably be read next, the nearest first. A wrong guess costs only time. */
  prefetch(ranges: Parameters<Loader['prefetch']>[0]): void {
    this.#loader.prefetch(
      ranges.map(({ epoch, start, end, pieces }) => ({ epoch, start, end, pieces: this.#piecesOf?.(end - start, pieces) ?? pieces }))
    )
  }

  close(): Promise<void> {
    return this.#loader.close()
  }
}
