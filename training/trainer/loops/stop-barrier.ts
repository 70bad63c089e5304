import { pause } from '../../../common/index.ts'
import type { SessionInit } from '../session/session.ts'

/** How long a trainer that stops or leaves may take to finish its range. */
export const FINISH_RANGE_TIMEOUT_MS = 5000
/** A trainer that has not answered by then is left out. */
const ANSWER_TIMEOUT_MS = FINISH_RANGE_TIMEOUT_MS + 3000
const REQUEST_INTERVAL_MS = 500
const POLL_INTERVAL_MS = 10

/**
 * Makes the other trainers of an asynchronous job stop training, so that one trainer can save the work of all. The ledger spreads faster
 * than the updates, so a checkpoint of a running job counts samples that are so far only in other replicas.
 */
export class StopBarrier {
  readonly #init: Pick<SessionInit, 'peers' | 'clock'>
  /** The trainers that have stopped, each with the job's step number as it knows it. */
  readonly #stopped = new Map<string, number>()

  constructor(init: Pick<SessionInit, 'peers' | 'clock'>) {
    this.#init = init
  }

  /**
   * Asks the trainers to stop, and returns those that did so in time, each with its step number.
   *
   * @param trainers - returns the trainers that can be reached, so that one that dies meanwhile is not waited for
   * @param stepMs - the time that this trainer allows itself for a step. Another one may be slower.
   */
  async stop(trainers: () => string[], signal: AbortSignal, stepMs = 0): Promise<Map<string, number>> {
    const { peers, clock } = this.#init
    const deadline = clock.now() + ANSWER_TIMEOUT_MS + 2 * stepMs
    for (let askedAt = Number.NEGATIVE_INFINITY; !signal.aborted && clock.now() < deadline;) {
      const missing = trainers().filter(trainer => !this.#stopped.has(trainer))
      if (missing.length === 0) break
      if (clock.now() - askedAt >= REQUEST_INTERVAL_MS) {
        askedAt = clock.now()
        for (const trainer of missing) peers.send(trainer, { type: 'stop' })
      }
      // The pause rejects only when the session ends, which also ends the loop.
      await pause(clock, POLL_INTERVAL_MS, signal).catch(() => {})
    }
    return new Map(this.#stopped)
  }

  answered(trainer: string, step: number): void {
    this.#stopped.set(trainer, step)
  }
}
