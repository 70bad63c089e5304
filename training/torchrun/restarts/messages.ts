/** What a job's log says about the starts and the ends of its script. */
import { bytes, counted, quote, time } from '../../../common/text/index.ts'
import { type Entry, totalBytes } from '../../../files/projects/index.ts'
import type { Cost, Exit } from '../worker/calls.ts'
import type { Resumption } from './arguments-core.ts'
import { describeSizeRules, type SizeRules, type Sizes } from './sizes-core.ts'

export const SEPARATE_MODELS =
  'the ranks have no common process group, so each would train its own model and overwrite the files of the others; ' +
  'run a script for one process with mesh python or with --nnodes 1 --nproc-per-node 1, and pass --per-node if it starts its own ranks'

export const NOT_KNOWN_TO_RESUME =
  'the script is not known to continue from what it saves, so it is not restarted when a machine returns; ' +
  "in the next job, name its flag with --restart-arg, or if it needs none, pass --restart-arg='{saved:PATH}'"

export function describeExit(
  { rank, code, signal, lastError, overLimit }: Exit & { rank: { rank: number; node: string } },
  isPlain = false
): string {
  const who = `${isPlain ? 'the script' : `rank ${rank.rank}`} on ${rank.node}`
  if (overLimit !== undefined) return `${who} ${overLimit}`
  if (signal === 'SIGKILL') return `${who} was killed with SIGKILL, for example because memory ran out`
  return `${who} ${signal === null ? `exited with code ${code}` : `was killed with ${signal}`}${lastError && `: ${lastError}`}`
}

export function describeFiles(entries: readonly Entry[]): string {
  return `${counted(entries.filter(entry => entry.type === 'file').length, 'file')} (${bytes(totalBytes(entries))})`
}

export function describeLoss(unsavedMs: number): string {
  return `the script was stopped, and its last ${time(unsavedMs)} of work is not saved`
}

export function describeCost({ unsavedMs, pausedMs }: Cost): string {
  return `this restart costs ${time(unsavedMs)} of unsaved work, a pause of ${time(pausedMs)}, and the script's own start`
}

export function describeResumption(resumption: Resumption): string {
  if (resumption.args === undefined) return `the script starts without --restart-arg, because this job has not saved ${resumption.missing}`
  return `the script resumes with ${resumption.args.map(argument => quote(argument)).join(' ') || 'no further argument'}`
}

/** Says why a script does not start on all of its devices. */
export function describeUnfit(devices: number, { working: [first], failing }: Sizes, rules: SizeRules): string {
  if (rules.keepsSize && first !== undefined) {
    const remedy = 'to allow another number, submit it with a range for --nnodes, or give its batch as {TOTAL/world_size}'
    return `the script has begun with ${counted(first, 'rank')}, and others could change its global batch; ${remedy}`
  }
  const failed = failing.filter(size => size <= devices)
  if (failed.length > 0) return `the script fails at its start with a world size of ${failed.join(' or ')}`
  return `a world size of ${devices} does not suit ${describeSizeRules(rules)}`
}
