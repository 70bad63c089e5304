/**
 * @packageDocumentation
 *
 * The sample ledger of an asynchronous job records which ranges of each epoch have been trained and by which trainer, and decides which
 * range a trainer takes next. It has no central owner: it is a grow-only set that spreads by gossip and is merged by union.
 *
 * @example
 * import { createLedgerCore, sampleCounts, ledgerStep } from './jobs/ledger/index.ts'
 * import { createRng } from './common/index.ts'
 * const env = { now: 0, random: createRng(1) }
 * const state = createLedgerCore('trainer-a', { job: 'j', samples: 100, rangeSize: 64, epochs: 1 })
 * console.log(ledgerStep(state, { type: 'start', alive: [], joining: false }, env)) // … train epoch 0 range 0, positions 0 to 64
 * console.log(ledgerStep(state, { type: 'trained', epoch: 0, range: 0 }, env)) // train range 1, positions 64 to 100
 * console.log(ledgerStep(state, { type: 'trained', epoch: 0, range: 1 }, env)) // complete, finished
 * console.log(sampleCounts(state.ledger, 0)) // { committed: 100, duplicated: 0 }
 */
export { ledgerStep } from './core.ts'
export {
  bounds,
  commit,
  committedSamples,
  createLedger,
  type EpochRecord,
  isCommitted,
  isComplete,
  isFinished,
  type Ledger,
  type LedgerSpec,
  sampleCounts
} from './ledger.ts'
export { resumeLedger } from './resume.ts'
export { decodeLedger, encodeLedger, mergeLedger } from './sections.ts'
export { createLedgerCore, type LedgerEffect, type LedgerEvent, type LedgerState } from './state.ts'
