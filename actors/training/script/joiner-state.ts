import { pause } from '../../../common/index.ts'
import { transferName } from '../collectives/collective.ts'
import { bytesOf } from '../engines/arenas.ts'
import type { SessionInit } from '../trainer/session/session.ts'
import { encodeOptimizerSize, receiveOptimizerSize } from './start.ts'

const REQUEST_INTERVAL_MS = 500

/**
 * Gives a trainer that joins an asynchronous script the `optimizer` arena of another one. A strategy passes on only the parameters, but the
 * script also needs its position, its scheduler and its other attached objects.
 */
export class ScriptState {
  readonly #init: Pick<SessionInit, 'run' | 'peers' | 'clock' | 'logger'>
  readonly #signal: AbortSignal
  /** The last attempt of each joining trainer that has been answered. */
  readonly #answered = new Map<string, number>()

  /** @param signal - aborted when the session ends */
  constructor(init: Pick<SessionInit, 'run' | 'peers' | 'clock' | 'logger'>, signal: AbortSignal) {
    this.#init = init
    this.#signal = signal
  }

  /** Asks the other trainers in turn, until one has a state or the session ends. */
  async fetch(connected: () => string[]): Promise<void> {
    const { clock, logger } = this.#init
    for (let attempt = 1; !this.#signal.aborted; attempt++) {
      const donors = connected()
      const donor = donors[attempt % donors.length]
      try {
        if (donor !== undefined && (await this.#fetchFrom(donor, attempt))) return
        await pause(clock, REQUEST_INTERVAL_MS, this.#signal)
      } catch (error) {
        logger.debug(`the script's state did not arrive from ${donor}: ${(error as Error).message}`)
        // The pause rejects only when the session ends, which also ends the loop.
        await pause(clock, REQUEST_INTERVAL_MS, this.#signal).catch(() => {})
      }
    }
  }

  requested(from: string, attempt: number, holdsState: boolean): void {
    if (this.#answered.get(from) === attempt) return
    this.#answered.set(from, attempt)
    this.#send(from, attempt, holdsState).catch(error =>
      this.#init.logger.debug(`${from} did not get the script's state: ${error.message}`)
    )
  }

  async #fetchFrom(donor: string, attempt: number): Promise<boolean> {
    const { run, peers, clock } = this.#init
    const signal = this.#signal
    const channel = peers.channel(donor)
    if (channel === undefined) return false
    let cancel = () => {}
    // A trainer drops the request while it is still loading.
    const request = () => {
      peers.send(donor, { type: 'state', generation: attempt })
      cancel = clock.setTimer(REQUEST_INTERVAL_MS, request)
    }
    request()
    const holdsState = new Uint8Array(1)
    await channel.receive(transferId(attempt, 'answer'), holdsState, { signal }).finally(() => cancel())
    if (holdsState[0] !== 1) return false
    if (run.engine.script !== undefined) await receiveOptimizerSize(run, channel, transferId(attempt, 'size'), signal)
    await channel.receive(transferId(attempt, 'state'), bytesOf(run.arenas.optimizer), { signal })
    return true
  }

  async #send(to: string, attempt: number, holdsState: boolean): Promise<void> {
    const { run, peers } = this.#init
    const signal = this.#signal
    const channel = peers.channel(to)
    if (holdsState) await run.engine.storeOptimizer?.()
    // A checkpoint may overwrite the arena during the transfer.
    const state = holdsState ? run.arenas.optimizer.slice() : undefined
    await channel?.send(transferId(attempt, 'answer'), Uint8Array.of(Number(holdsState)), { signal })
    if (state === undefined) return
    if (run.engine.script !== undefined)
      await channel?.send(transferId(attempt, 'size'), encodeOptimizerSize({ optimizer: state }), { signal })
    await channel?.send(transferId(attempt, 'state'), bytesOf(state), { signal })
  }
}

/** An asynchronous job has only generation 1. */
const transferId = (attempt: number, part: string): string => transferName(1, `script/${attempt}/${part}`)
