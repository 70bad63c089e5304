import { statfsSync } from 'node:fs'
import { type Clock, GradmeshError, pause } from '../../../common/index.ts'
import { bytes, time } from '../../../common/text/index.ts'

/** The delay before a checkpoint that has failed is tried again. It doubles with each further attempt. */
const FIRST_RETRY_MS = 5000
const MAX_RETRY_MS = 60_000
/** A job that has finished training waits this long for its last checkpoint, and then gives up its trainer. */
const FINAL_TIMEOUT_MS = 3_600_000
/** How often the free space is read. */
const SPACE_INTERVAL_MS = 2000

/** The errors of the file system that have nothing to do with the state that is written. */
const WRITE_ERRORS: Record<string, string> = {
  ENOSPC: 'the disk is full',
  EDQUOT: 'the disk quota is used up',
  EROFS: 'the file system is read-only',
  EFBIG: 'the file exceeds a size limit',
  EACCES: 'permission is denied',
  EPERM: 'permission is denied',
  EIO: 'the disk reports an I/O error',
  ESTALE: 'the network file system has a stale handle'
}

/** Returns why a write has failed, or undefined if the error is not one of the file system. */
export function writeProblem(error: unknown): string | undefined {
  return WRITE_ERRORS[(error as NodeJS.ErrnoException | undefined)?.code ?? '']
}

export interface CheckpointRetriesInit {
  clock: Clock
  /** The folder that checkpoints are written to, and their approximate size in bytes. */
  folder: string
  size: number
  /** The peer id of the trainer's node, which the job's log shows as its host. */
  node: string
  warn(message: string): void
}

/** Keeps a trainer alive while its checkpoints cannot be written, because it may hold the only good state, and says when to try again. */
export class CheckpointRetries {
  readonly #init: CheckpointRetriesInit
  #failure: { problem: string; delayMs: number; retryAt: number } | undefined
  #space: { at: number; problem: string | undefined } | undefined

  constructor(init: CheckpointRetriesInit) {
    this.#init = init
  }

  /** Whether a checkpoint has failed, and it is time for the next attempt. One that has no room would only fill the disk for everyone. */
  get isDue(): boolean {
    return this.#failure !== undefined && this.#init.clock.now() >= this.#failure.retryAt && this.#lackOfSpace() === undefined
  }

  /** Why a checkpoint would fail now, if it would. A job must learn that before it stops its trainers for one. */
  get problem(): string | undefined {
    const problem = this.#lackOfSpace() ?? this.#failure?.problem
    return problem && `on ${this.#init.node}, ${problem}`
  }

  /** Records a failed checkpoint. @throws the error, unless the file system has caused it */
  failed(error: unknown): void {
    const problem = writeProblem(error)
    if (problem === undefined) throw error
    const { clock, node, warn } = this.#init
    if (problem !== this.#failure?.problem)
      warn(`a checkpoint cannot be written on ${node}: ${problem}; the job keeps its state and tries again`)
    // A regular checkpoint does not put off the next attempt.
    if (problem === this.#failure?.problem && clock.now() < this.#failure.retryAt) return
    const delayMs = Math.min(MAX_RETRY_MS, this.#failure === undefined ? FIRST_RETRY_MS : 2 * this.#failure.delayMs)
    this.#failure = { problem, delayMs, retryAt: clock.now() + delayMs }
  }

  succeeded(): void {
    if (this.#failure !== undefined) this.#init.warn(`checkpoints can be written on ${this.#init.node} again`)
    this.#failure = undefined
  }

  /** Tries a checkpoint that training need not wait for. Returns undefined if the file system has refused it. */
  async attempt<T>(write: () => Promise<T>): Promise<T | undefined> {
    try {
      return await write()
    } catch (error) {
      this.failed(error)
      return undefined
    }
  }

  /** Tries a job's last checkpoint until it has been written. @throws GradmeshError after {@link FINAL_TIMEOUT_MS} */
  async insist<T>(write: () => Promise<T>, signal: AbortSignal): Promise<T> {
    const { clock } = this.#init
    const until = clock.now() + FINAL_TIMEOUT_MS
    for (;;) {
      const written = await this.attempt(write)
      if (written !== undefined) return written
      do {
        if (clock.now() >= until)
          throw new GradmeshError(`the last checkpoint could not be written for ${time(FINAL_TIMEOUT_MS)}: ${this.#failure?.problem}`)
        await pause(clock, SPACE_INTERVAL_MS, signal)
      } while (this.#failure !== undefined && !this.isDue)
    }
  }

  #lackOfSpace(): string | undefined {
    const { clock, folder, size } = this.#init
    if (this.#space === undefined || clock.now() - this.#space.at >= SPACE_INTERVAL_MS) {
      const isShort = (freeBytes(folder) ?? size) < size
      this.#space = { at: clock.now(), problem: isShort ? `the disk has no room for ${bytes(size)}` : undefined }
    }
    return this.#space.problem
  }
}

function freeBytes(folder: string): number | undefined {
  try {
    const { blocks, bavail, bfree, bsize } = statfsSync(folder)
    // Some network file systems report no sizes, and root may use the reserved blocks.
    return blocks === 0 ? undefined : (process.getuid?.() === 0 ? bfree : bavail) * bsize
  } catch {
    // The folder does not exist yet. Only a write can tell then.
    return undefined
  }
}
