/**
 * Adds up the device time of ended jobs by person, so that it outlives the jobs.
 *
 * Any node may add jobs to the totals. They say which jobs they include, so no job counts twice. If two nodes write at once, the version
 * with more jobs wins, and the jobs that only the other one had are added again.
 */
import { z } from 'zod'

/** The totals list this many of the jobs that ended last. Together with the people they fit into a record. */
const MAX_LISTED_JOBS = 1000
/** Further people count as one without a name. */
const MAX_PEOPLE = 400

export const totalsSchema = z.object({
  /** The name is empty for jobs without an owner. */
  people: z.array(z.object({ name: z.string().max(256), jobs: z.int().nonnegative(), deviceMs: z.number().nonnegative() })),
  /** The id and the end of each job that is included and ended after `until`. */
  listed: z.array(z.tuple([z.string().max(64), z.number()])),
  /** All jobs that ended up to this time, in milliseconds since 1970, are included. */
  until: z.number()
})

export type Totals = z.infer<typeof totalsSchema>

export interface EndedUsage {
  job: string
  owner: string
  deviceMs: number
  finished: number
}

export const NO_TOTALS: Totals = { people: [], listed: [], until: 0 }

/** Returns a function that tells whether any of these totals include a job. */
export function includedIn(all: readonly Totals[]): (job: Pick<EndedUsage, 'job' | 'finished'>) => boolean {
  const listed = new Set(all.flatMap(totals => totals.listed.map(([job]) => job)))
  const until = Math.max(0, ...all.map(totals => totals.until))
  return ({ job, finished }) => finished <= until || listed.has(job)
}

/** Returns the totals with more jobs, which they must not include yet. */
export function withJobs(totals: Totals, jobs: readonly EndedUsage[]): Totals {
  const people = new Map(totals.people.map(person => [person.name, person]))
  for (const { owner, deviceMs } of jobs) {
    const name = people.has(owner) || people.size < MAX_PEOPLE ? owner : ''
    const before = people.get(name) ?? { jobs: 0, deviceMs: 0 }
    people.set(name, { name, jobs: before.jobs + 1, deviceMs: before.deviceMs + Math.round(deviceMs) })
  }
  const all = [...totals.listed, ...jobs.map(({ job, finished }): [string, number] => [job, finished])].sort((a, b) => b[1] - a[1])
  return { people: [...people.values()], listed: all.slice(0, MAX_LISTED_JOBS), until: all[MAX_LISTED_JOBS]?.[1] ?? totals.until }
}

export function jobsIn({ people }: Totals): number {
  return people.reduce((sum, person) => sum + person.jobs, 0)
}
