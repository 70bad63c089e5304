/** Reads the results of an inference job through any node, while the job runs or after it has ended. */
import { json } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import { AbortedError, GradmeshError, InvalidParametersError, UnreachableError } from '../common/index.ts'
import { partName } from '../jobs/coordinator/parts.ts'
import { type AnyJobStatus, type FileOptions, isFinal } from '../jobs/types.ts'
import type { JobService } from '../training/spec/index.ts'
import { decodeFrames } from './job/frames.ts'
import { INVALID_INPUT, PLAN_FILE, type Plan } from './job/plan.ts'
import { TestTally } from './metrics.ts'
import { writeOutput } from './output-file.ts'
import { type InferenceSpec, isInferenceJob, type ResultBatch, type TestReport } from './types.ts'

/** Polling takes CPU time from the workers, so it slows down as a job runs longer, until only its last part is missing. */
const MIN_POLL_INTERVAL_MS = 40
const MAX_POLL_INTERVAL_MS = 400
/** After a job is done, its last parts may take this long to become known on the node that is asked. */
const MISSING_PART_TIMEOUT_MS = 10_000

/** The operations of a node that inference needs. */
export type InferenceService = Pick<JobService, 'submit' | 'job' | 'file' | 'files' | 'stop'>

export interface InferenceProgress {
  /** The number of samples that have been computed, and the total number. */
  done: number
  total: number
  /** Why the job is waiting, if it is. */
  message?: string
}

export interface ResultOptions extends FileOptions {
  onProgress?(progress: InferenceProgress): void
  onWarning?(message: string): void
  /** Finds another node that knows the job, if the current one goes away. */
  failover?(job: string): Promise<InferenceService | undefined>
}

/** Reads a job's files. It waits for those that do not exist yet, and continues through another node if necessary. */
class JobReader {
  #service: InferenceService
  readonly #job: string
  readonly #options: ResultOptions
  readonly #started = performance.now()
  #reported = 0
  #isAtLastPart = false

  constructor(service: InferenceService, job: string, options: ResultOptions) {
    this.#service = service
    this.#job = job
    this.#options = options
  }

  async plan(): Promise<Plan> {
    const { value } = await this.#read(PLAN_FILE, content => once(json(content))).next()
    return value as Plan
  }

  /** Yields the batches of all parts in order, and ends when the job has. */
  async *batches(parts: number, total: number): AsyncGenerator<ResultBatch> {
    let done = 0
    let skipped = 0
    let example: string | undefined
    for (let part = 0; part < parts; part++) {
      this.#isAtLastPart = part === parts - 1 && part > 0
      for await (const batch of this.#read(partName(part), decodeFrames)) {
        skipped += batch.skipped?.length ?? 0
        example ??= batch.skipped?.[0]
        done += batch.count
        this.#report(done + skipped, total)
        if (batch.count > 0) yield batch
      }
    }
    if (skipped > 0) this.#options.onWarning?.(`skipped ${skipped} of ${total} samples that cannot be read, such as ${example}`)
    while (!isFinal((await this.status()).state)) await this.#pause()
  }

  async status(): Promise<AnyJobStatus> {
    const { signal, failover } = this.#options
    for (;;) {
      try {
        return await this.#service.job(this.#job, { signal })
      } catch (cause) {
        if (!(cause instanceof UnreachableError) || signal?.aborted) throw cause
        const other = await failover?.(this.#job)
        const advice = `the job continues on the other nodes; get its results with mesh fetch ${this.#job} --out FILE`
        if (other === undefined) throw new UnreachableError(`the node that was asked is gone; ${advice}`, { cause })
        this.#service = other
      }
    }
  }

  /** Yields each item of a file once, even if the file has to be read again. */
  async *#read<T>(name: string, decode: (content: AsyncIterable<Uint8Array>) => AsyncIterable<T>): AsyncGenerator<T> {
    const { signal, purpose } = this.#options
    let yielded = 0
    let deadline: number | undefined
    for (; ; await this.#pause()) {
      try {
        let index = 0
        for await (const item of decode(this.#service.file(this.#job, name, { signal, purpose }))) {
          this.#throwIfAborted()
          if (index++ < yielded) continue
          yielded++
          yield item
        }
        return
      } catch (error) {
        this.#throwIfAborted()
        const { state, message, samples, epochSize } = await this.status()
        if (state === 'done') deadline ??= performance.now() + MISSING_PART_TIMEOUT_MS
        else if (isFinal(state)) throw this.#failure(state, message)
        if (performance.now() > (deadline ?? Number.POSITIVE_INFINITY)) throw error
        this.#report(samples, epochSize, message)
      }
    }
  }

  #failure(state: string, message = 'no reason was given'): GradmeshError {
    if (message.startsWith(INVALID_INPUT)) return new InvalidParametersError(message.slice(INVALID_INPUT.length))
    return new GradmeshError(
      state === 'stopped' ? `job ${this.#job} was stopped before it was done` : `job ${this.#job} ${state}: ${message}`
    )
  }

  #report(done: number, total: number, message?: string): void {
    this.#reported = Math.max(this.#reported, done)
    this.#options.onProgress?.({ done: this.#reported, total, ...(message !== undefined && { message }) })
  }

  async #pause(): Promise<void> {
    const interval = this.#isAtLastPart ? 0 : Math.min(MAX_POLL_INTERVAL_MS, (performance.now() - this.#started) / 10)
    await sleep(Math.max(MIN_POLL_INTERVAL_MS, interval))
    this.#throwIfAborted()
  }

  #throwIfAborted(): void {
    if (this.#options.signal?.aborted) throw new AbortedError(`reading the results of job ${this.#job} was aborted`)
  }
}

async function* once<T>(item: Promise<T>): AsyncGenerator<T> {
  yield await item
}

async function openJob(service: InferenceService, job: string, tasks: InferenceSpec['task'][], options: ResultOptions) {
  const reader = new JobReader(service, job, options)
  const status = await reader.status()
  if (!isInferenceJob(status) || !tasks.includes(status.spec.task)) {
    throw new InvalidParametersError(`job ${job} was not submitted with ${tasks.map(task => `mesh ${task}`).join(' or ')}`)
  }
  const plan = await reader.plan()
  return { spec: status.spec, plan, batches: reader.batches(plan.parts, status.epochSize) }
}

/**
 * Yields the rows of a `predict` or `features` job in input order, each exactly once.
 *
 * @throws InvalidParametersError if the job has failed because of its model or data, or GradmeshError if it has ended in another way
 */
export async function* readResults(service: InferenceService, job: string, options: ResultOptions = {}): AsyncGenerator<ResultBatch> {
  yield* (await openJob(service, job, ['predict', 'features'], options)).batches
}

/** Writes the rows of a `predict` or `features` job to a path or URL that ends in `.parquet`, `.csv`, `.jsonl` or `.npy`. */
export async function writeResults(service: InferenceService, job: string, out: string, options: ResultOptions = {}) {
  const { spec, batches } = await openJob(service, job, ['predict', 'features'], options)
  checkLayersFit(out, spec.layers)
  return await writeOutput(out, batches, options)
}

/** @throws InvalidParametersError if the format of `out` cannot hold these layers */
export function checkLayersFit(out: string, layers: string[] = []): void {
  if (layers.length < 2 || !/\.npy$/i.test(out)) return
  throw new InvalidParametersError(`an npy file holds one layer, not ${layers.length}; write .parquet, or extract one layer at a time`)
}

/** Returns the metrics of a `test` job. It throws the same errors as {@link readResults}. */
export async function readTestReport(service: InferenceService, job: string, options: ResultOptions = {}): Promise<TestReport> {
  const { spec, plan, batches } = await openJob(service, job, ['test'], options)
  const tally = new TestTally(plan.interpretation, spec.topK)
  for await (const batch of batches) tally.add(batch)
  return tally.report()
}
