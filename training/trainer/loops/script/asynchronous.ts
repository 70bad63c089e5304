import { pause } from '../../../../common/index.ts'
import { transferName } from '../../../collectives/collective.ts'
import { bytesOf } from '../../../engines/arenas.ts'
import { silenceMs } from '../../../exchange/slices.ts'
import { withScriptState } from '../../run/state-readers.ts'
import { GENERATION, type SessionInit } from '../../session/session.ts'
import type { AsynchronousHooks, AsynchronousStart } from '../hooks.ts'
import { receiveOptimizerSize, sendOptimizerSize } from '../state-transfer.ts'
import { paceOf } from './pace.ts'
import { startFromFirstTrainer } from './start.ts'

const REQUEST_INTERVAL_MS = 500

/**
 * Runs a script in an asynchronous job. A strategy passes on only the parameters, but a joining trainer's script also needs its position,
 * its scheduler and its other attached objects, so it fetches the `optimizer` arena of another trainer.
 */
export class AsynchronousScript implements AsynchronousHooks {
  readonly #init: SessionInit
  readonly #signal: AbortSignal
  /** The last attempt of each joining trainer that has been answered. */
  readonly #answered = new Map<string, number>()

  /** @param signal - aborted when the session ends */
  constructor(init: SessionInit, signal: AbortSignal) {
    this.#init = init
    this.#signal = signal
  }

  async acquireState({ initialMembers, hasLoopState, connected, timeoutMs }: AsynchronousStart): Promise<void> {
    const { run, peers, initialState, logger } = this.#init
    if (!initialMembers.includes(peers.self)) {
      if (!hasLoopState) await this.#fetch(connected)
    } else if (initialState.saved === undefined) {
      const waitMs = Math.ceil(timeoutMs + silenceMs(run.sizes.size))
      // Trainers that cannot reach each other start from their own states, as the sides of a partition do.
      await startFromFirstTrainer(this.#init, initialMembers, GENERATION, this.#signal, waitMs).catch(error => {
        // The transfer has failed halfway.
        if (!run.initialised) throw error
        logger.debug(`the trainers did not compare their initial states: ${error.message}`)
      })
    }
    run.engine.script?.invalidate()
  }

  stateRequested(from: string, attempt: number, holdsState: boolean): void {
    if (this.#answered.get(from) === attempt) return
    this.#answered.set(from, attempt)
    this.#send(from, attempt, holdsState).catch(error =>
      this.#init.logger.debug(`${from} did not get the script's state: ${error.message}`)
    )
  }

  pace(finishedRanges: number, stepsPerRange: number): boolean {
    const { engine, progress } = this.#init.run
    const { jobStep, takesWholeRange } = paceOf(
      engine.script ? engine.script.decisions?.step : progress.step,
      finishedRanges,
      stepsPerRange
    )
    if (engine.script) engine.script.jobStep = jobStep
    return takesWholeRange
  }

  trainedAll(ranges: number): void {
    const { script } = this.#init.run.engine
    if (script) script.jobStep = ranges
  }

  beforeStep(isEvaluator: () => boolean): void {
    this.#init.run.device.isMain = isEvaluator()
  }

  afterStep(): boolean {
    const { run, reporter } = this.#init
    const decisions = run.engine.script?.decisions
    if (run.device.isMain) reporter.scored(decisions?.score)
    if (decisions?.validationState !== undefined) this.#announce(decisions.validationState)
    return decisions?.hasStopped === true
  }

  /** The others need the main trainer's best score and its patience in case they succeed it. */
  #announce(state: string): void {
    const { run, peers } = this.#init
    run.engine.script!.validationState = undefined
    for (const trainer of Object.keys(peers.transports())) peers.send(trainer, { type: 'validation', state })
  }

  /** Asks the other trainers in turn, until one has a state or the session ends. */
  async #fetch(connected: () => string[]): Promise<void> {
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
    await receiveOptimizerSize(run, channel, transferId(attempt, 'size'), signal)
    await channel.receive(transferId(attempt, 'state'), bytesOf(run.arenas.optimizer), { signal })
    return true
  }

  async #send(to: string, attempt: number, holdsState: boolean): Promise<void> {
    const { run, peers } = this.#init
    const signal = this.#signal
    const channel = peers.channel(to)
    if (channel === undefined) return
    const answer = () => channel.send(transferId(attempt, 'answer'), Uint8Array.of(Number(holdsState)), { signal })
    if (!holdsState) return await answer()
    await withScriptState(run, async state => {
      await answer()
      await sendOptimizerSize(run, channel, transferId(attempt, 'size'), signal, state.length)
      await channel.send(transferId(attempt, 'state'), bytesOf(state), { signal })
    })
  }
}

const transferId = (attempt: number, part: string): string => transferName(GENERATION, `script/${attempt}/${part}`)
