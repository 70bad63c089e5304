// Decides whether a job can continue from where its checkpoint stopped.
import { InvalidParametersError } from '../../common/index.ts'
import type { DataChange } from '../../datasets/index.ts'
import { decodeLedger } from '../../jobs/ledger/index.ts'
import type { SavedRun } from '../checkpoint/saved-run.ts'
import { UNDO_CHANGE } from '../spec/failure-message.ts'
import { loopOf } from '../spec/loop-owner.ts'
import { type ResolvedSpec, rangeSizeOf } from '../spec/spec.ts'
import { traitsOf } from '../strategies/index.ts'

/** The point from which a job resumes. */
export type ResumePoint = Pick<SavedRun, 'progress' | 'ledger' | 'taken'>

/** Returns how many epochs a checkpoint has completed (`whole`) and how many it has started (`begun`). */
export function epochsOf({ ledger: encoded, progress: { epoch, position, returned } }: ResumePoint) {
  const ledger = encoded === undefined ? undefined : decodeLedger('', encoded)
  const begun = ledger?.epochs.length ?? (position > 0 || returned !== undefined ? epoch + 1 : epoch)
  return { ledger, whole: ledger?.low ?? epoch, begun }
}

/** Returns the point at the start of a checkpoint's unfinished epoch. The step stays, and with it the learning rate. */
export function atEpochStart<Saved extends ResumePoint>(saved: Saved): Saved {
  const { whole, begun } = epochsOf(saved)
  if (whole === begun) return saved
  const { step, missing } = saved.progress
  return { ...saved, progress: { step, epoch: whole, position: 0, ...(missing !== undefined && { missing }) }, ledger: undefined }
}

/** Returns the text of a checkpoint's manifest with the progress of {@link atEpochStart}. */
export function manifestAtEpochStart(text: string, saved: ResumePoint): string {
  const start = atEpochStart(saved)
  if (start === saved) return text
  const { returned: _returned, counted: _counted, ledger: _ledger, ...rest } = JSON.parse(text)
  return `${JSON.stringify({ ...rest, ...start.progress }, null, 2)}\n`
}

/**
 * Rejects a checkpoint from which the job could not train every sample exactly once. In the middle of an epoch, the settings that determine
 * the order of the samples must not change. Between two epochs any setting may change.
 *
 * @param path - the checkpoint's name in error messages
 * @param change - how the job's data differs from the checkpoint's, if it does
 * @throws InvalidParametersError that says which flags to pass
 */
export function checkResumePoint(
  path: string,
  saved: SavedRun,
  spec: ResolvedSpec,
  change?: DataChange,
  { synchronous } = traitsOf(spec)
): void {
  const { ledger, whole, begun } = epochsOf(saved)
  const { plansEpochs } = loopOf(spec)
  if (!synchronous && begun > spec.epochs) {
    const limit = plansEpochs ? `the script has ${spec.epochs}; give it` : `--epochs is ${spec.epochs}; pass --epochs`
    throw new InvalidParametersError(`${path}: the checkpoint has already started epoch ${begun}, but ${limit} ${begun} or more`)
  }
  if (whole === begun) return
  const middle = `${path} was saved in the middle of epoch ${whole + 1}`
  const restart = "add --restart-epoch to begin that epoch again with the checkpoint's weights"
  if (change?.isInPlace) {
    const remedy = plansEpochs ? UNDO_CHANGE : `restore the data, or ${restart}`
    throw new InvalidParametersError(`${change.description}, and ${middle}, so samples would be skipped or trained twice; ${remedy}`)
  }
  const changed: string[] = []
  if ((saved.seed ?? spec.seed) !== spec.seed || (saved.usesOwnSeed && !spec.ownSeed)) changed.push('another --seed')
  if (change !== undefined) changed.push('other data')
  if (synchronous !== (ledger === undefined)) changed.push(`--strategy ${spec.strategy}`)
  else if (ledger !== undefined && ledger.spec.rangeSize !== rangeSizeOf(spec)) changed.push('another batch')
  if (changed.length === 0) return
  throw new InvalidParametersError(
    `${middle}, so with ${changed.join(' and ')} samples would be skipped or trained twice; ` +
      (plansEpochs ? UNDO_CHANGE : `resume with the old settings and --epochs ${begun} first and then change them, or ${restart}`)
  )
}
