import { InvalidParametersError } from '../../common/index.ts'
import { commit, createLedger, type Ledger, type LedgerSpec } from './ledger.ts'
import { anonymousName, decodeLedger, mergeLedger } from './sections.ts'

/** Whether a ledger divides its epochs into the same ranges as `spec`, and has no commits beyond the epochs of `spec`. */
function hasSameRanges(ledger: Ledger, spec: LedgerSpec): boolean {
  const { samples, rangeSize } = ledger.spec
  return samples === spec.samples && rangeSize === spec.rangeSize && ledger.epochs.length <= spec.epochs
}

/**
 * Creates the ledger of a resumed run. If the earlier run used different ranges or had no ledger, only its complete epochs count, because
 * its progress within an epoch cannot be mapped to the new ranges.
 *
 * @param saved.epoch - the number of epochs that the earlier run completed, used if it had no ledger
 * @throws InvalidParametersError, TooLargeError, MalformedError
 */
export function resumeLedger(spec: LedgerSpec, saved?: { epoch: number; ledger?: Uint8Array }): Ledger {
  const ledger = createLedger(spec)
  if (saved === undefined) return ledger
  const earlier = saved.ledger === undefined ? undefined : decodeLedger(spec.job, saved.ledger)
  if (saved.ledger !== undefined && earlier !== undefined && hasSameRanges(earlier, spec)) {
    mergeLedger(ledger, saved.ledger)
    return ledger
  }
  const whole = earlier?.low ?? saved.epoch
  if (whole > spec.epochs) throw new InvalidParametersError(`${whole} epochs are trained already, but the job has only ${spec.epochs}`)
  for (let epoch = 0; epoch < whole; epoch++)
    for (let range = 0; range < ledger.ranges; range++) commit(ledger, epoch, range, anonymousName(0))
  return ledger
}
