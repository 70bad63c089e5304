// Ranks the jobs. A new job counts as having used as much device time as the others. The priority that a job gains by waiting never ends
// another job's turn. A person's usage counts half after ten minutes, and `--slice` holds devices against another person for at most ten
// minutes.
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

interface Ranked {
  job: QueuedJob
  priority: number
}

/** Sorts jobs into the order in which they get their minimum allocation. */
export function ranked(jobs: readonly QueuedJob[], floor: number, now: number): Ranked[] {
  const sorted = jobs
    .map(job => ({ job, priority: priorityOf(job, now), share: shareOf(job, floor) }))
    .sort((a, b) => b.priority - a.priority || a.share - b.share || before(a.job, b.job))
  return takingTurns(sorted, now)
}

/**
 * Interleaves the jobs of different people, and keeps the order of each person's own. The next job is that of a person whose job is within
 * its time slice, or else of the one with the fewest devices so far, or else of the one who has used least recently. Priority still wins,
 * but aging earns a job only the right to take part, or a person with a long queue would always be first.
 */
function takingTurns(sorted: Ranked[], now: number): Ranked[] {
  const groups = Map.groupBy(sorted.keys(), index => sorted[index]!.job.owner?.name)
  if (groups.size < 2) return sorted
  let people = [...groups.values()].map(indices => ({ left: indices.reverse(), devices: 0 }))
  type Person = (typeof people)[number]
  const positionOf = ({ left }: Person): number => left.at(-1)!
  const jobOf = (person: Person): QueuedJob => sorted[positionOf(person)]!.job
  const isInSlice = ({ account, slice }: QueuedJob): number =>
    Number(account.phase === 'running' && now - account.since < Math.min(slice, AGING_INTERVAL_MS))
  const compare = (a: Person, b: Person): number =>
    isInSlice(jobOf(b)) - isInSlice(jobOf(a)) ||
    a.devices - b.devices ||
    (jobOf(a).owner?.usage ?? 0) - (jobOf(b).owner?.usage ?? 0) ||
    positionOf(a) - positionOf(b)
  const order: Ranked[] = []
  while (people.length > 0) {
    const { priority } = jobOf(people.reduce((a, b) => (positionOf(b) < positionOf(a) ? b : a)))
    const next = people.filter(person => jobOf(person).priority >= priority).reduce((a, b) => (compare(b, a) < 0 ? b : a))
    const { account, min } = jobOf(next)
    // A job that asks for more devices than the mesh has must not count in full against its owner.
    next.devices += account.phase === 'blocked' ? 1 : min
    order.push(sorted[next.left.pop()!]!)
    people = people.filter(person => person.left.length > 0)
  }
  return order
}

/** Orders jobs by submission time, and by id if that is equal. */
export function before(a: QueuedJob, b: QueuedJob): number {
  return a.submitted - b.submitted || (a.job < b.job ? -1 : 1)
}
