// Decides which ended jobs a node deletes. docs/train/retention.md states the same rules for users.
import { bytes, time } from '../../common/text/index.ts'
import type { KeepReason, RetentionSettings } from '../types.ts'

export const DEFAULT_RETENTION: RetentionSettings = { maxAgeMs: 30 * 86_400_000, maxBytes: 20e9, maxJobs: 200 }
/**
 * The mesh refuses new jobs while it must keep this many ended ones. Each takes about six of the mesh's 10,000 records: the marks `ended`
 * and `fetched`, its actor's epoch, and an offer from each node that has its files. The newest jobs also keep their own record, their
 * result and their account, and a script's job its findings.
 */
export const MAX_KEPT_JOBS = 1000
/** The limits on size and number spare a job for this long, because the client that fetched it may still be reading its events. */
export const GRACE_PERIOD_MS = 60_000

export interface EndedJob {
  job: string
  /** When the job ended or, if that is later, when its results were fetched, in milliseconds since 1970. */
  since: number
  /** The size of the job's files on this node. */
  bytes: number
  /** Why the job must not be deleted. */
  kept: readonly KeepReason[]
}

/** Returns the jobs to delete, oldest first, each with the rule that deletes it. */
export function planDeletions(jobs: readonly EndedJob[], settings: RetentionSettings, now: number): { job: string; reason: string }[] {
  const { maxAgeMs, maxBytes, maxJobs } = settings
  const deletable = jobs.filter(job => job.kept.length === 0).sort((a, b) => a.since - b.since)
  // Jobs that must be kept do not count here, or enough of them would make every new job vanish a minute after its end.
  let count = deletable.length
  let size = totalBytes(jobs)
  const reasonFor = (job: EndedJob): string | undefined => {
    const age = now - job.since
    if (age > maxAgeMs) return `it is older than ${time(maxAgeMs)} (mesh retention --max-age)`
    if (age < GRACE_PERIOD_MS) return undefined
    if (size > maxBytes && job.bytes > 0) return `ended jobs take more than ${bytes(maxBytes)} on a node (mesh retention --max-size)`
    if (count > maxJobs) return `${maxJobs} newer jobs have ended (mesh retention --max-jobs)`
    return jobs.length - deletable.length + count > MAX_KEPT_JOBS ? `a mesh holds at most ${MAX_KEPT_JOBS} ended jobs` : undefined
  }
  return deletable.flatMap(job => {
    const reason = reasonFor(job)
    if (reason === undefined) return []
    count--
    size -= job.bytes
    return [{ job: job.job, reason }]
  })
}

export function totalBytes(items: Iterable<{ bytes: number }>): number {
  return [...items].reduce((sum, item) => sum + item.bytes, 0)
}

/** A node warns once the jobs that must be kept reach this share of a limit. */
const WARNING_SHARE = 0.8
/** A node warns when its disk has less free space than this, or than twice its largest job. */
const MIN_FREE_BYTES = 1e9

export const HOW_TO_MAKE_ROOM = 'mesh retention lists them; fetch them with mesh fetch, or delete them with mesh rm'

/** Returns warnings about the limits that are near, by the name of the limit. */
export function spaceWarnings(
  jobs: readonly EndedJob[],
  { maxBytes }: RetentionSettings,
  freeBytes: number | undefined,
  unfinished: readonly Pick<EndedJob, 'job' | 'bytes'>[] = []
): Map<'jobs' | 'size' | 'disk', string> {
  const kept = jobs.filter(job => job.kept.length > 0)
  const which = 'ended jobs that are unfetched, pinned or in use'
  const warnings: ReturnType<typeof spaceWarnings> = new Map()
  if (kept.length >= WARNING_SHARE * MAX_KEPT_JOBS)
    warnings.set('jobs', `the mesh keeps ${kept.length} ${which}, and refuses new jobs at ${MAX_KEPT_JOBS}; ${HOW_TO_MAKE_ROOM}`)
  const size = totalBytes(kept)
  if (size > 0 && size >= WARNING_SHARE * maxBytes)
    warnings.set(
      'size',
      `${which} take ${bytes(size)} on this node, where ended jobs should take at most ${bytes(maxBytes)}; ${HOW_TO_MAKE_ROOM}`
    )
  if (freeBytes !== undefined && freeBytes < Math.max(MIN_FREE_BYTES, ...jobs.map(job => 2 * job.bytes))) {
    const [largest] = [...jobs, ...unfinished].filter(job => job.bytes > freeBytes).sort((a, b) => b.bytes - a.bytes)
    const culprit = largest === undefined ? '' : `; the largest job is ${largest.job} with ${bytes(largest.bytes)}`
    const used = `ended jobs take ${bytes(totalBytes(jobs))} of it${culprit}`
    warnings.set(
      'disk',
      `the disk of this node's state folder has only ${bytes(freeBytes)} free, and ${used}; free some space, or use mesh rm`
    )
  }
  return warnings
}
