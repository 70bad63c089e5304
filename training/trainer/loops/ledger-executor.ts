import { Timers } from '../../../common/index.ts'
import {
  createLedgerCore,
  type Ledger,
  type LedgerEffect,
  type LedgerEvent,
  type LedgerState,
  ledgerStep,
  resumeLedger
} from '../../../jobs/ledger/index.ts'
import type { SavedRun } from '../../checkpoint/saved-run.ts'
import { rangeSizeOf } from '../../spec/spec.ts'
import type { TrainingRun } from '../run/run.ts'
import type { SessionInit } from '../session/session.ts'

/** A decision of the ledger that the session acts on: which range to train on next, or that an epoch or the run has ended. */
export type LedgerDecision = Extract<LedgerEffect, { type: 'train' | 'complete' | 'finished' }>

/** Creates the sample ledger of a run, or restores it from the checkpoint that the run resumes. */
export function ledgerOf({ job: { job, spec }, dataset }: TrainingRun, saved?: SavedRun): Ledger {
  const ledgerSpec = { job, samples: dataset.train.count, rangeSize: rangeSizeOf(spec), epochs: spec.epochs }
  return resumeLedger(ledgerSpec, saved && { epoch: saved.progress.epoch, ...(saved.ledger && { ledger: saved.ledger }) })
}

/** Runs the sample ledger's state machine. It sends the ledger's messages, sets its timers and passes its decisions to the session. */
export class LedgerExecutor {
  readonly #init: SessionInit
  readonly #state: LedgerState
  readonly #onDecision: (decision: LedgerDecision) => void
  readonly #timers: Timers

  constructor(init: SessionInit, ledger: Ledger, onDecision: (decision: LedgerDecision) => void) {
    this.#init = init
    this.#state = createLedgerCore(init.peers.self, ledger.spec, ledger)
    this.#onDecision = onDecision
    this.#timers = new Timers(init.clock, id => this.event({ type: 'timer', id }))
  }

  /** Whether this trainer is still learning what the others trained before it joined. */
  get joining(): boolean {
    return this.#state.phase === 'joining'
  }

  /**
   * Whether another trainer was working on a range when it was last heard from. One that has not been heard from counts as working, because
   * its first claim is dropped if it arrives before this trainer has started, and the next may take a second.
   */
  isBusy(trainer: string): boolean {
    const claim = this.#state.claims.get(trainer)
    return claim === undefined ? this.#state.phase === 'running' : claim.at.length > 0
  }

  event(event: LedgerEvent): void {
    const { clock, random } = this.#init
    for (const effect of ledgerStep(this.#state, event, { now: clock.now(), random })) this.#execute(effect)
  }

  end(): void {
    this.#timers.clear()
  }

  #execute(effect: LedgerEffect): void {
    if (effect.type === 'message') this.#init.peers.send(effect.to, { type: 'ledger', body: effect.body })
    else if (effect.type === 'setTimer' || effect.type === 'cancelTimer') this.#timers.apply(effect)
    else this.#onDecision(effect)
  }
}
