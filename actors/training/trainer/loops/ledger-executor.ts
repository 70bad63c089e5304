import { Timers } from '../../../../common/index.ts'
import type { SavedRun } from '../../checkpoint/saved-run.ts'
import { rangeSizeOf } from '../../job/records.ts'
import {
  createLedgerCore,
  type Ledger,
  type LedgerEffect,
  type LedgerEvent,
  type LedgerState,
  ledgerStep,
  resumeLedger
} from '../../ledger/index.ts'
import type { TrainingRun } from '../run.ts'
import type { SessionInit } from './synchronous.ts'

/** What the ledger decides for its trainer: which range to train next, and which epochs are over. */
export type LedgerDecision = Extract<LedgerEffect, { type: 'train' | 'complete' | 'finished' }>

/** The ledger of a run's samples. @param saved - the checkpoint that it goes on from */
export function ledgerOf({ job: { job, spec }, dataset }: TrainingRun, saved?: SavedRun): Ledger {
  const cut = { job, samples: dataset.train.count, rangeSize: rangeSizeOf(spec), epochs: spec.epochs }
  return resumeLedger(cut, saved && { epoch: saved.progress.epoch, ...(saved.ledger && { ledger: saved.ledger }) })
}

/** Carries out what the core of a sample ledger asks for: messages and timers itself, decisions by its trainer. */
export class LedgerExecutor {
  readonly #init: SessionInit
  readonly #state: LedgerState
  readonly #decided: (decision: LedgerDecision) => void
  readonly #timers: Timers

  constructor(init: SessionInit, ledger: Ledger, decided: (decision: LedgerDecision) => void) {
    this.#init = init
    this.#state = createLedgerCore(init.self, ledger.spec, ledger)
    this.#decided = decided
    this.#timers = new Timers(init.clock, id => this.event({ type: 'timer', id }))
  }

  /** Whether this trainer is still learning what the others trained before it joined. */
  get joining(): boolean {
    return this.#state.phase === 'joining'
  }

  /** Whether another trainer was working on a range when it was last heard from. */
  isBusy(trainer: string): boolean {
    return (this.#state.claims.get(trainer)?.at.length ?? 0) > 0
  }

  event(event: LedgerEvent): void {
    const { clock, random } = this.#init
    for (const effect of ledgerStep(this.#state, event, { now: clock.now(), random })) this.#carryOut(effect)
  }

  end(): void {
    this.#timers.clear()
  }

  #carryOut(effect: LedgerEffect): void {
    switch (effect.type) {
      case 'message':
        this.#init.peers.send(effect.to, { type: 'ledger', body: effect.body })
        break
      case 'setTimer':
        this.#timers.set(effect.id, effect.delay)
        break
      case 'cancelTimer':
        this.#timers.cancel(effect.id)
        break
      default:
        this.#decided(effect)
    }
  }
}
