/** Decides which of a job's checkpoints leave its run folder. docs/train/checkpoints.md states the rules for users. */
import type { JobSpec } from '../../node/service-types.ts'

const KEPT_TIMED_CHECKPOINTS = 2

export type RetentionFlags = Pick<JobSpec, 'keepCheckpoints' | 'checkpointEvery' | 'checkpointInterval' | 'ownResults'>

/** A checkpoint whose files are all on disk. */
export interface StoredCheckpoint {
  name: string
  step: number
  bytes: number
  /** Whether only the passing of time has caused it. */
  isTimed: boolean
  /** The step of the best model when it was written, if the job keeps one. */
  bestStep?: number | undefined
  /** Whether the job has returned to an earlier step since. */
  isAbandoned?: boolean
}

export interface RetentionInput {
  checkpoints: readonly StoredCheckpoint[]
  flags: RetentionFlags
  /** The step at which the job's present branch began. The job returns there if it gives up that branch. */
  forkStep?: number | undefined
  /** The names of the checkpoints that are being read. */
  held: ReadonlySet<string>
  /** How much more free space the job needs. */
  missingBytes: number
}

/** Returns the checkpoints that are beyond their limit, and those that go only because the disk is nearly full. */
export function planRetention(input: RetentionInput): Record<'expired' | 'thinned', StoredCheckpoint[]> {
  const { flags, forkStep = -1, held } = input
  const byStep = input.checkpoints.toSorted((a, b) => a.step - b.step || a.name.localeCompare(b.name))
  const history = byStep.filter(({ isAbandoned }) => !isAbandoned)
  const oldestFirst = [...byStep.filter(({ isAbandoned }) => isAbandoned), ...history]
  const newest = history.at(-1)
  const best = history.find(({ bestStep }) => bestStep !== undefined && bestStep === newest?.bestStep)
  const needed = [newest, best, history.findLast(({ step }) => step <= forkStep)]
  const mayGo = (checkpoint: StoredCheckpoint): boolean => !needed.includes(checkpoint) && !held.has(checkpoint.name)

  if (flags.keepCheckpoints !== undefined) return { expired: oldestFirst.slice(0, -flags.keepCheckpoints).filter(mayGo), thinned: [] }
  if (flags.checkpointEvery !== undefined || flags.checkpointInterval !== undefined) return { expired: [], thinned: [] }
  if (flags.ownResults) return { expired: oldestFirst.filter(mayGo), thinned: [] }

  const timed = oldestFirst.filter(({ isTimed }) => isTimed)
  const expired = timed.slice(0, -KEPT_TIMED_CHECKPOINTS).filter(mayGo)
  const freedBytes = expired.reduce((sum, { bytes }) => sum + bytes, 0)
  const rest = byStep.filter(checkpoint => !expired.includes(checkpoint))
  return { expired, thinned: thinOut(rest, mayGo, input.missingBytes - freedBytes) }
}

/** Picks the checkpoints whose removal leaves the smallest gaps, so that the others still cover the whole run. */
function thinOut(byStep: StoredCheckpoint[], mayGo: (checkpoint: StoredCheckpoint) => boolean, missingBytes: number): StoredCheckpoint[] {
  const left = [...byStep]
  const thinned: StoredCheckpoint[] = []
  const gapWithout = (i: number): number => (left[i].isAbandoned ? 0 : (left[i + 1] ?? left[i]).step - (left[i - 1]?.step ?? 0))
  while (missingBytes > 0) {
    const candidates = [...left.keys()].filter(i => mayGo(left[i]))
    if (candidates.length === 0) break
    const densest = candidates.reduce((a, b) => (gapWithout(b) < gapWithout(a) ? b : a))
    missingBytes -= left[densest].bytes
    thinned.push(...left.splice(densest, 1))
  }
  return thinned
}
