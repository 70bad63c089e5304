import type { CancelTimer, SetTimer } from '../../common/index.ts'
import { createLedger, type Ledger, type LedgerSpec } from './ledger.ts'
import type { Claim, Grant, RangeName } from './messages.ts'
import { type Ownership, ownership } from './ownership.ts'

/**
 * - `start` is sent once, when this trainer starts the job. A trainer that joins a running job fetches the ledger before taking a range.
 * - `peers` lists the job's live trainers. It may or may not include this one.
 * - `trained` reports that the range of the last `train` effect has been trained and applied.
 * - `compare` asks another trainer for the commits that this one is missing.
 * - `leave` reports that this trainer is stopping, which releases its ranges.
 */
export type LedgerEvent =
  | { type: 'start'; alive: string[]; joining: boolean }
  | { type: 'peers'; alive: string[] }
  | { type: 'trained'; epoch: number; range: number }
  | { type: 'message'; from: string; body: Uint8Array }
  | { type: 'timer'; id: string }
  | { type: 'compare'; with: string }
  | { type: 'leave' }

/**
 * - `train` asks the trainer to train positions [start, end) of the epoch's sample order and then send `trained`. Only one is outstanding.
 * - `complete` reports that every range of an epoch is committed. It is emitted once per epoch, in ascending order.
 * - `finished` reports that every epoch is complete. The state machine continues to answer other trainers.
 */
export type LedgerEffect =
  | { type: 'train'; epoch: number; range: number; start: number; end: number }
  | { type: 'complete'; epoch: number }
  | { type: 'finished' }
  | { type: 'message'; to: string; body: Uint8Array }
  | SetTimer
  | CancelTimer

export class LedgerState {
  readonly self: string
  readonly ledger: Ledger
  phase: 'new' | 'joining' | 'running' | 'left' = 'new'
  alive: string[] = []
  /** Trainers that sent a hello before the membership listed them, with the time until which they count as alive. */
  introduced = new Map<string, number>()
  ownership: Ownership
  seq = 0
  /** The range that this trainer is training. */
  current?: RangeName
  /** The granted ranges that this trainer will train next. */
  next: RangeName[] = []
  /** The size of the last grant. The trainer asks again when at most half of it is left. */
  given = 0
  /** The most recent commits by any trainer, in order of arrival. */
  recent: RangeName[] = []
  /** The newest claim of each trainer in the view. */
  claims = new Map<string, Claim>()
  /** Outstanding grants, keyed by epoch and range. See `settleGrants` for when they end. */
  grants = new Map<string, Grant>()
  /** This trainer's pending request for ranges. */
  asked?: { owner: string; epoch: number; number: number }
  /** Owners that denied a request or did not reply, with the time until which they are not asked again. */
  denied = new Map<string, number>()
  /** While joining, the trainers that have not replied to the hello. */
  unwelcomed = new Set<string>()
  /** Whether this trainer has caught up with a peer's ledger, or has given up trying. */
  informed = false
  /** The number of hello attempts since the ledger last grew. */
  hellos = 0
  /** While joining, the number of committed samples that were known at the last digest reply. */
  learnt = 0
  /** The number of epochs reported as complete. */
  reported: number
  finished = false

  constructor(self: string, ledger: Ledger) {
    this.self = self
    this.ledger = ledger
    this.ownership = ownership([self])
    // The run that this one resumes has already reported the earlier epochs.
    this.reported = ledger.low
  }
}

/**
 * Creates the ledger state machine of trainer `self`. The ledger is empty unless one from a checkpoint is passed.
 *
 * @throws InvalidParametersError, TooLargeError
 */
export function createLedgerCore(self: string, spec: LedgerSpec, ledger: Ledger = createLedger(spec)): LedgerState {
  return new LedgerState(self, ledger)
}
