/** What a job's log says about the starts and the ends of its script. */
import { bytes, counted, quote, time } from '../../../common/text/index.ts'
import { type Entry, totalBytes } from '../../../files/projects/index.ts'
import { dividedNumbers } from '../placeholders-core.ts'
import type { Cost, Exit } from '../worker/calls.ts'
import type { Resumption } from './arguments-core.ts'
import { describeSizeRules, type SizeRules, type Sizes } from './sizes-core.ts'

/** A command repeats a warning with this end when the job has ended. */
const RESULT_MAY_DIFFER = '(the result may differ)'

export const SEPARATE_MODELS =
  'the ranks train without a common process group, so they make separate models, and the files of one replace those of the others; ' +
  `use DistributedDataParallel or gradmesh.attach(), or pass --per-node if the program starts its own ranks ${RESULT_MAY_DIFFER}`

export const NOT_KNOWN_TO_RESUME =
  'the script is not known to continue from what it saves, so it is not restarted when a machine returns; ' +
  "in the next job, name its flag with --restart-arg, or if it needs none, pass --restart-arg='{saved:PATH}'"

export function describeExit({ rank, code, signal, lastError, overLimit }: Exit & { rank: { rank: number; node: string } }): string {
  const who = `rank ${rank.rank} on ${rank.node}`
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

/** Returns undefined if the global batch is that of the first start. */
export function describeOtherBatch(size: number, { working: [first] }: Sizes, rules: SizeRules): string | undefined {
  if (first === undefined || first === size || dividedNumbers(rules).length > 0) return undefined
  const change = `the script restarts with ${counted(size, 'rank')} instead of ${first}, so its global batch may have changed`
  return `${change}; if it takes a batch for each rank, give that as {TOTAL/world_size}, or pass --world-sizes ${first} ${RESULT_MAY_DIFFER}`
}

/** Says why a script does not start on all of its devices. */
export function describeUnfit(devices: number, { failing }: Sizes, rules: SizeRules): string {
  const failed = failing.filter(size => size <= devices)
  if (failed.length > 0) return `the script fails at its start with a world size of ${failed.join(' or ')}`
  return `a world size of ${devices} does not suit ${describeSizeRules(rules)}`
}
