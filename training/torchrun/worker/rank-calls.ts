import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
import type { LeaderCalls, Request } from './calls.ts'
import type { Rank } from './ranks-core.ts'

export const CALL_TIMEOUT_MS = 5000
/** How long a script that is about to be stopped may take to complete the checkpoint that it is saving. */
export const SETTLE_TIMEOUT_MS = 30_000
/** Preparing and restoring may have to wait for the transfer of a large snapshot. */
const TRANSFER_TIMEOUT_MS = 12 * 3_600_000

export type Send = <Method extends keyof LeaderCalls>(
  to: Rank,
  method: Method,
  request: Parameters<LeaderCalls[Method]>[0],
  options: { deadline: number; signal?: AbortSignal }
) => Promise<ReturnType<LeaderCalls[Method]>>

/** Makes a leader's calls in one attempt. */
export class RankCalls {
  readonly attempt = randomUUID()
  /** Is aborted when the script has to stop. */
  readonly ending: AbortSignal
  readonly #send: Send

  constructor(send: Send, ending: AbortSignal) {
    this.#send = send
    this.ending = ending
  }

  call<Method extends keyof LeaderCalls>(
    to: Rank,
    method: Method,
    request: Request<Method>,
    deadline = CALL_TIMEOUT_MS,
    signal?: AbortSignal
  ) {
    const addressed = { ...request, trainer: to.trainer, attempt: this.attempt } as unknown as Parameters<LeaderCalls[Method]>[0]
    return this.#send(to, method, addressed, { deadline, ...(signal && { signal }) })
  }

  unlessEnding<Method extends keyof LeaderCalls>(to: Rank, method: Method, request: Request<Method>) {
    return this.call(to, method, request, TRANSFER_TIMEOUT_MS, this.ending)
  }

  /** Makes a call that may copy large files. The last snapshot of a generation that has ended gets a limited time. */
  async transfer<Method extends keyof LeaderCalls>(to: Rank, method: Method, request: Request<Method>) {
    const done = new AbortController()
    const ended = this.ending.aborted ? Promise.resolve() : once(this.ending, 'abort', { signal: done.signal })
    // The wait rejects when the call has returned first.
    ended
      .then(() => sleep(SETTLE_TIMEOUT_MS, undefined, { signal: done.signal }))
      .then(
        () => done.abort(),
        () => {}
      )
    return await this.call(to, method, request, TRANSFER_TIMEOUT_MS, done.signal).finally(() => done.abort())
  }
}
