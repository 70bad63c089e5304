import { mkdir, readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { CrashedError, checkFormatVersion, InvalidParametersError } from '../../../common/index.ts'
import { writeAtomically } from '../../../system/disk/index.ts'
import type { Batch, Outcome, ScriptControl, StepOptions } from '../../engines/engine.ts'
import { evaluationBatchSize } from '../../job/batch-sizes.ts'
import { isOutOfMemory } from '../../spec/failure-message.ts'
import { loopOf } from '../../spec/loop-owner.ts'
import { type ResolvedSpec, samplesPerTrainer } from '../../spec/spec.ts'
import { splitOf } from '../../spec/split.ts'

const FILE_FORMAT = 1

export interface MemoryLimitInit {
  spec: ResolvedSpec
  provider: string
  /** The job's folder. */
  folder: string
  /** The node and the device of the trainer, as `NODE/DEVICE`. Without it, the limit does not outlive this process. */
  slot?: string | undefined
}

/** One step's forward and backward pass, which may have to be computed more than once. */
export interface Pass {
  batch: Batch
  /** The number of micro-batches that the job asks for. */
  pieces: number
  options: StepOptions
  /** Reads the batch once more, because an engine uses up a batch. It is absent if the engine cannot continue after an error. */
  readAgain: (() => Promise<Batch>) | undefined
  script?: ScriptControl | undefined
  compute(batch: Batch, pieces: number, options: StepOptions): Promise<Outcome>
}

/** A share has not fitted, and the trainer's state is intact. A loop without generations handles it like any other crash. */
export class ShareTooLargeError extends CrashedError {
  /** Whether the next generation can compute the step in smaller micro-batches. Otherwise it needs more trainers. */
  readonly isCut: boolean

  constructor(message: string, { isCut, cause }: { isCut: boolean; cause: Error }) {
    super(message, { cause })
    this.isCut = isCut
  }
}

/**
 * Keeps one trainer's batches within the memory of its device. When that runs out, the micro-batch is halved and the step is accumulated
 * from more of them. The trainer's share of the step stays the same, so no other trainer has to know.
 *
 * The parts of a split model must all compute the same batches, so they keep the job's sizes, and the job fails if those do not fit.
 */
export class MemoryLimit {
  /** Receives one message for training and one for evaluation, when a smaller size has worked for the first time. */
  onWarning: ((message: string) => void) | undefined
  /** The number of replicas. The training loop sets it for each generation. */
  replicas = 1
  readonly #init: MemoryLimitInit
  /** The most samples that a micro-batch, and an evaluation batch, may have. */
  #trainingLimit = Number.POSITIVE_INFINITY
  #evaluationLimit = Number.POSITIVE_INFINITY
  /** The largest micro-batch that has been computed. */
  #largest: number | undefined
  /** The fewest replicas with which a share has fitted. */
  #fewestReplicas: number | undefined
  #canBeCut = true

  constructor(init: MemoryLimitInit) {
    this.#init = init
  }

  /** Takes over the limit that an earlier trainer of this job has found on the same device. */
  async restore(): Promise<void> {
    const path = this.#path
    if (path === undefined) return
    const text = await readFile(path, 'utf8').catch(error => {
      if (error.code !== 'ENOENT') throw error
    })
    if (text === undefined) return
    const { format, samples } = JSON.parse(text)
    checkFormatVersion(path, format, FILE_FORMAT)
    this.#trainingLimit = samples
  }

  get hasFitted(): boolean {
    return this.#largest !== undefined
  }

  /** Returns how many micro-batches `count` samples need. It divides the `planned` ones further, so that their boundaries remain. */
  piecesOf(count: number, planned: number): number {
    if (count === 0) return 0
    return Math.min(count, planned * Math.max(1, Math.ceil(Math.ceil(count / planned) / this.#trainingLimit)))
  }

  /** The number of samples to evaluate at once. On a GPU it is that of a micro-batch, which is known to fit. */
  get evaluationSize(): number {
    const { spec, provider } = this.#init
    if (splitOf(spec) !== undefined) return Math.ceil(samplesPerTrainer(spec, this.replicas) / spec.accumulate)
    const microBatch = this.#largest ?? Math.ceil((spec.globalBatch ?? spec.batch) / spec.accumulate)
    const onDevice = provider === 'cpu' ? [] : [microBatch]
    return Math.min(evaluationBatchSize(spec), this.#trainingLimit, this.#evaluationLimit, ...onDevice)
  }

  /**
   * Computes a pass in micro-batches that fit.
   *
   * @throws ShareTooLargeError if another generation must repeat the step, CrashedError if the trainer must restart, or an error for which
   * `isOutOfMemory` holds if the device is too small
   */
  async train({ batch: given, pieces: planned, options, readAgain, compute, script }: Pass): Promise<Outcome> {
    const { count } = given
    const { onReady, allreduce } = options
    // Other trainers cannot take back a bucket or a sum that they have received.
    let hasSent = false
    const watched: StepOptions = { ...options }
    if (onReady !== undefined) {
      watched.onReady = (...bucket) => {
        // A device group gets no bucket of a size that has yet to fit, because all trainers of a node would otherwise repeat the step.
        if (options.keepGradients && readAgain !== undefined && sizeNow() > (this.#largest ?? 0)) return
        hasSent = true
        onReady(...bucket)
      }
    }
    if (allreduce !== undefined) {
      watched.allreduce = values => {
        hasSent = true
        return allreduce(values)
      }
    }
    const sizeNow = () => Math.ceil(count / Math.max(1, this.piecesOf(count, planned)))
    const first = sizeNow()
    const wasLimited = Number.isFinite(this.#trainingLimit)
    for (let batch = given; ;) {
      const size = sizeNow()
      try {
        const outcome = await compute(batch, this.piecesOf(count, planned), watched)
        if (size > (this.#largest ?? 0)) this.#largest = size
        if (count > 0) this.#fewestReplicas = Math.min(this.replicas, this.#fewestReplicas ?? this.replicas)
        if (size < first && !wasLimited) this.onWarning?.(`${this.#shortage(first, 'train on')}, so it ${accumulates(size)}`)
        return outcome
      } catch (error) {
        if (!isOutOfMemory(error)) throw error
        this.#throwIfSplit(error, size)
        const undone = script?.undone
        const failed = Math.min(size, undone?.samples ?? size)
        this.#canBeCut &&= undone?.canBeCut ?? true
        if (!this.#canBeCut) throw this.#indivisible(error, failed, undone !== undefined)
        if (failed <= 1) throw tooSmall(error)
        await this.#lower(Math.ceil(failed / 2))
        const explain = (remedy: string) => `${this.#shortage(failed, 'train on')}, so it ${remedy} and ${accumulates(sizeNow())}`
        if (readAgain === undefined && undone === undefined) throw new CrashedError(explain('restarts'), { cause: error })
        if (readAgain === undefined || hasSent) throw new ShareTooLargeError(explain('repeats the step'), { isCut: true, cause: error })
        batch = await readAgain()
      }
    }
  }

  /** Runs an evaluation, and repeats it with half the batch size for as long as the device runs out of memory. */
  async evaluate<T>(compute: (batchSize: number) => Promise<T>): Promise<T> {
    const first = this.evaluationSize
    const wasLimited = Number.isFinite(this.#evaluationLimit)
    for (let size = first; ; size = this.evaluationSize) {
      try {
        const result = await compute(size)
        if (size < first && !wasLimited) this.onWarning?.(`${this.#shortage(first, 'evaluate')}, so it evaluates fewer`)
        return result
      } catch (error) {
        if (!isOutOfMemory(error)) throw error
        this.#throwIfSplit(error, size)
        if (size === 1) throw tooSmall(error)
        this.#evaluationLimit = Math.min(this.#evaluationLimit, Math.ceil(size / 2))
      }
    }
  }

  #indivisible(cause: Error, samples: number, hasState: boolean): CrashedError {
    const reason = 'a batch cannot be cut with job.all_gather() or --ranks'
    const needed = this.#fewestReplicas ?? 0
    if (!hasState || this.replicas >= needed) return new CrashedError(`${cause.message}, and ${reason}`, { cause })
    const message = `${this.#shortage(samples, 'train on')}, and ${reason}; the job waits until it has ${needed} trainers again`
    return new ShareTooLargeError(message, { isCut: false, cause })
  }

  #throwIfSplit(cause: Error, samples: number): void {
    const split = splitOf(this.#init.spec)
    if (split === undefined) return
    const smaller = loopOf(this.#init.spec).plansEpochs ? "lower the script's batch size" : 'lower --batch and raise --accumulate'
    const advice = `add --recompute, raise --${split.split}, or ${smaller}`
    throw new InvalidParametersError(`${this.#shortage(samples, 'compute its part of')}; ${advice}`, { cause })
  }

  get #path(): string | undefined {
    const { folder, slot } = this.#init
    return slot && join(folder, `.micro-batch-${slot.split('/').at(-1)!.replace(':', '-')}.json`)
  }

  async #lower(samples: number): Promise<void> {
    this.#trainingLimit = samples
    const path = this.#path
    if (path === undefined) return
    await mkdir(dirname(path), { recursive: true })
    await writeAtomically(path, JSON.stringify({ format: FILE_FORMAT, samples }))
  }

  #shortage(samples: number, work: string): string {
    const { slot } = this.#init
    return `the trainer${slot === undefined ? '' : ` ${slot}`} has too little device memory to ${work} ${samples} samples at once`
  }
}

function accumulates(samples: number): string {
  return `accumulates micro-batches of at most ${samples}; the global batch stays the same, but batch normalization sees fewer samples`
}

function tooSmall(cause: Error): CrashedError {
  return new CrashedError(`${cause.message}, so not even one sample fits`, { cause })
}
