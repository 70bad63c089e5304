import { AGING_INTERVAL_MS, MAX_PRIORITY } from './limits.ts'
import type { QueuedJob } from './types.ts'

/**
 * Returns a job's effective priority. A waiting job's priority rises over time, eventually above all others, so that no job starves. A job
 * that starts with a raised priority keeps it for one time slice.
 */
export function priorityOf({ priority, slice, account }: QueuedJob, now: number): number {
  const elapsed = Math.max(0, now - account.since)
  if (account.phase === 'running') return elapsed < slice ? Math.max(priority, account.granted) : priority
  if (account.phase === 'blocked') return priority
  return Math.min(MAX_PRIORITY + 1, priority + Math.floor(elapsed / AGING_INTERVAL_MS))
}

/** Returns the starting tag for a new job: the smallest tag of the runnable jobs. This is start-time fair queueing (Goyal 1996). */
export function floorOf(jobs: readonly QueuedJob[]): number {
  const tags = jobs.filter(j => j.state === 'ready' && j.account.phase !== 'blocked').map(j => j.account.tag)
  return tags.reduce((least, tag) => Math.min(least, tag), tags[0] ?? 0)
}

/** Returns the usage by which a job is ranked. A running job gets a discount of one time slice, so that jobs do not swap constantly. */
function shareOf({ slice, min, account }: QueuedJob, floor: number): number {
  if (account.phase === 'blocked') return Math.max(account.tag, floor)
  return account.tag - (account.phase === 'running' ? slice * min : 0)
}

/** Sorts jobs into the order in which they get their minimum allocation. */
export function ranked(jobs: readonly QueuedJob[], floor: number, now: number): { job: QueuedJob; priority: number }[] {
  return jobs
    .map(job => ({ job, priority: priorityOf(job, now), share: shareOf(job, floor) }))
    .sort((a, b) => b.priority - a.priority || a.share - b.share || before(a.job, b.job))
}

/** Orders jobs by submission time, and by id if that is equal. */
export function before(a: QueuedJob, b: QueuedJob): number {
  return a.submitted - b.submitted || (a.job < b.job ? -1 : 1)
}
