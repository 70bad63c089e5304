import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import pLimit from 'p-limit'
import { InvalidParametersError, systemClock } from '../../../common/index.ts'
import { checkpointName, originalNodeOf, STATE_FILE, TENSOR_PIECES_FEATURE } from '../../../jobs/records.ts'
import { availableMemory } from '../../../native/index.ts'
import { isDiskFull } from '../../../system/disk/index.ts'
import type { CheckpointExtra } from '../../checkpoint/saved-run.ts'
import { fullDiskMessage } from '../../spec/failure-message.ts'
import { strategyNamed } from '../../strategies/index.ts'
import type { NodeClient } from '../network/node-client.ts'
import { canMirror, startCheckpoint, startMirror, type WrittenCheckpoint, writeCheckpoint } from '../run/checkpoints.ts'
import type { TrainingRun } from '../run/run.ts'
import { readsInPlace } from '../run/state-readers.ts'
import { CheckpointPiece } from './checkpoint-piece.ts'
import { CheckpointRetries, writeProblem } from './checkpoint-retries.ts'
import { HeldCheckpoints } from './held-checkpoints.ts'
import { PartSaver } from './part-saver.ts'
import type { Reporter } from './reporter.ts'
import { checkpointIntervalMs } from './step-boundaries.ts'

/** A model of this size has mirrors, and its script runs to its end while the last checkpoint is flushed and handed to the node. */
const LARGE_MODEL_BYTES = 16 * 2 ** 20

type Saved = Omit<WrittenCheckpoint, 'files'>
type HandOver = (checkpoint: WrittenCheckpoint) => Promise<void>

/** Writes a trainer's checkpoints and hands them to its node. It writes one at a time, because two of one step use the same files. */
export class CheckpointWriter {
  /** It is present if this trainer holds a part of the model. */
  readonly partSaver: PartSaver | undefined
  readonly retries: CheckpointRetries
  /** Returns whether another machine could end the job in this trainer's place, without the loss of a file. */
  isReplaceable: (() => Promise<boolean>) | undefined
  readonly #run: TrainingRun
  readonly #node: NodeClient
  readonly #reporter: Reporter
  readonly #writing = pLimit(1)
  readonly #held: HeldCheckpoints
  /** When this trainer started, or last tried to write a checkpoint. */
  #savedAt = performance.now()
  #isMirroring = false
  /** The sizes of the arenas when the trainer started. */
  readonly #parameterBytes: number
  readonly #stateBytes: number

  constructor(run: TrainingRun, node: NodeClient, reporter: Reporter) {
    this.#run = run
    this.#node = node
    this.#reporter = reporter
    const { parameters, optimizer, state } = run.arenas
    const size = parameters.byteLength + optimizer.byteLength + state.byteLength
    this.#parameterBytes = parameters.byteLength
    this.#stateBytes = size
    const warn = (text: string) => reporter.warn(text)
    this.retries = new CheckpointRetries({ clock: systemClock, folder: run.folder, size, node: node.peer, warn })
    this.#held = new HeldCheckpoints(size, async () => run.folders?.copied?.(), this.#onWriteError)
    this.partSaver =
      run.part &&
      new PartSaver(run, run.part, node, {
        complete: (name, step) => reporter.event({ type: 'checkpoint', job: run.job.job, step, name }),
        written: () => this.retries.succeeded(),
        failed: this.#onWriteError
      })
    reporter.checkpointsWritten = () => this.#writing(async () => this.partSaver?.idle() ?? this.#held.release())
  }

  /**
   * Writes a checkpoint, and waits until the node has it. The part of a model is written in the background, so await {@link stateReleased}
   * before the next exchange or update.
   */
  write(extra: CheckpointExtra, handOver = this.#announce): Promise<Saved> {
    const saving = this.#writing(async () => {
      if (this.partSaver !== undefined) return await this.partSaver.start(extra)
      const { name, step, files } = await this.#run.device.onHost(['parameters', 'optimizer'], () => writeCheckpoint(this.#run, extra))
      await handOver({ name, step, files })
      return { name, step }
    })
    return saving.finally(this.#restartInterval)
  }

  /** Writes a checkpoint between two steps. If the disk refuses it, this only warns, and returns undefined. */
  writeBetweenSteps(extra: CheckpointExtra): Promise<Saved | undefined> {
    const inBackground = this.partSaver === undefined && readsInPlace(this.#run)
    const { folders, progress, job } = this.#run
    const mayReturn = folders?.copied !== undefined && strategyNamed(job.spec.strategy).synchronous
    if (mayReturn) folders.noteCheckpoint?.(extra.step ?? progress.step)
    const handOver = mayReturn ? this.#hold : this.#announce
    return this.retries.attempt(() => (inBackground ? this.#start(extra, handOver, this.#onWriteError) : this.write(extra, handOver)))
  }

  /**
   * Writes the checkpoint at the end of the run. If the disk refuses it, the model could not be written either, so this waits for the disk
   * until `signal` aborts.
   *
   * @param piece - gets a link to the file
   * @throws InvalidParametersError if the disk is full, and another machine can take over
   */
  writeLast(extra: CheckpointExtra, signal: AbortSignal, piece?: CheckpointPiece): Promise<Saved> {
    const { engine, arenas } = this.#run
    const inBackground = this.partSaver === undefined && engine.script !== undefined && arenas.parameters.byteLength >= LARGE_MODEL_BYTES
    // The script may have changed its state by then, so the checkpoint cannot be written again.
    const warn = (error: Error) => this.#reporter.warn(`the last checkpoint on ${this.#node.peer} is lost: ${error.message}`)
    const write = async () => {
      const written = await (inBackground ? this.#start(extra, this.#announce, warn, piece) : this.write(extra)).catch(async error => {
        const leaves = isDiskFull(error) && (await this.isReplaceable?.())
        throw leaves ? new InvalidParametersError(fullDiskMessage('the last checkpoint cannot be written')) : error
      })
      await this.partSaver?.written()
      return written
    }
    return this.retries.insist(write, signal)
  }

  /**
   * Returns a piece through which a script's model can use the checkpoint of the present step. Only the user's machine has one: elsewhere,
   * the job's end waits for a copy of the model, and the checkpoint is several times as large.
   */
  pieceOfModel(): CheckpointPiece | undefined {
    const { job, folder, progress } = this.#run
    if (!job.requires?.includes(TENSOR_PIECES_FEATURE) || job.spec.skipModel || originalNodeOf(job) !== this.#node.peer) return undefined
    return new CheckpointPiece(folder, join(folder, 'checkpoints', checkpointName(progress.step), STATE_FILE), () => this.offered())
  }

  /**
   * Writes this trainer's state while the main trainer on the node `holder` writes the same, if this node would otherwise download that.
   * It returns when the state has been read. If the write fails, the node downloads the checkpoint after all.
   */
  async mirror(holder: string, generation: number): Promise<void> {
    const run = this.#run
    if (this.#isMirroring || this.#parameterBytes < LARGE_MODEL_BYTES || !canMirror(run)) return
    // A script's optimizer has no state at the start, and a trainer on a GPU may have none of it in the host's memory yet.
    const bytes = Math.max(this.#stateBytes, 3 * this.#parameterBytes)
    if (availableMemory() < 2 * bytes) return
    const checkpoint = checkpointName(run.progress.step)
    const path = await this.#node.beginMirror(checkpoint, holder, bytes).catch(() => null)
    if (path === null) return
    this.#isMirroring = true
    let flushed: Promise<unknown> = Promise.resolve()
    try {
      await run.device.onHost(['parameters', 'optimizer'], async () => {
        const { read, written } = startMirror(run, path, generation)
        flushed = written.catch(() => {})
        await read.catch(() => {})
      })
    } finally {
      const ended = flushed.then(() => this.#node.endMirror(checkpoint)).catch(() => {})
      void ended.then(() => (this.#isMirroring = false))
    }
  }

  /**
   * Returns when the state has been read. The next checkpoint waits until this one is flushed and offered, so that none pile up.
   *
   * @param onLaterError - is told of a failure after that
   */
  #start(extra: CheckpointExtra, handOver: HandOver, onLaterError: (error: Error) => void, piece?: CheckpointPiece): Promise<Saved> {
    const run = this.#run
    const { promise, resolve, reject } = Promise.withResolvers<Saved>()
    const write = async (): Promise<void> => {
      const { step = run.progress.step } = extra
      const { read, written } = startCheckpoint(run, extra, file => piece?.link(file))
      const announced = written.then(handOver)
      await Promise.race([read, announced])
      resolve({ name: checkpointName(step), step })
      await announced.catch(onLaterError)
    }
    this.#writing(() => run.device.onHost(['parameters', 'optimizer'], write)).catch(reject)
    return promise.finally(this.#restartInterval)
  }

  readonly #announce: HandOver = async checkpoint => {
    this.retries.succeeded()
    await this.#held.release()
    await this.#offer(checkpoint)
  }

  readonly #hold: HandOver = async checkpoint => {
    const { name } = checkpoint
    const discard = () => rm(join(this.#run.folder, 'checkpoints', name), { recursive: true, force: true })
    this.retries.succeeded()
    await this.#held.add({ name, offer: () => this.#offer(checkpoint), discard })
  }

  async #offer({ name, step, files }: WrittenCheckpoint): Promise<void> {
    await this.#node.notify({ type: 'files', names: files })
    this.#reporter.event({ type: 'checkpoint', job: this.#run.job.job, step, name })
  }

  readonly #restartInterval = (): void => {
    this.#savedAt = performance.now()
  }

  readonly #onWriteError = (error: Error): void =>
    writeProblem(error) === undefined ? this.#reporter.failed(error) : this.retries.failed(error)

  /** Resolves when the node has this trainer's checkpoints of a whole model, or they have failed. */
  async offered(): Promise<void> {
    await this.#writing(() => {})
    await this.#held.idle()
  }

  /** Whether a checkpoint that has failed should be tried again. The parts of a split model must all save the same step, so they do not. */
  get isRetryDue(): boolean {
    return this.partSaver === undefined && this.#writing.activeCount === 0 && this.retries.isDue
  }

  /** Whether the job's interval has passed since the last checkpoint, and the next would not have to wait for that one. */
  get isOverdue(): boolean {
    return this.#writing.activeCount === 0 && performance.now() - this.#savedAt >= checkpointIntervalMs(this.#run.job.spec)
  }

  /** Makes a checkpoint overdue, unless it could not be written. Returns whether it is. */
  request(): boolean {
    if (this.#reporter.hasFailed || this.retries.problem !== undefined) return false
    this.#savedAt = Number.NEGATIVE_INFINITY
    return true
  }

  /** Resolves when no checkpoint reads the arenas in the background. */
  async stateReleased(): Promise<void> {
    await this.partSaver?.released()
  }
}
