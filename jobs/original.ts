/**
 * Chooses a job's main worker. Only the submitting machine has everything that a script would see under plain Python, so its worker, the
 * original, has that role whenever it is in the job.
 */
import { rendezvousOrder } from '../common/index.ts'

/** Marks a script's job, which has an original, for the code that knows no kind of job. */
export const ORIGINAL_FEATURE = 'script:original'

interface Job {
  job: string
  submitter?: string | undefined
  requires?: readonly string[] | undefined
  upload?: unknown
}

interface Worker {
  trainer: string
  node?: string | undefined
  slot?: string | undefined
}

interface Group {
  members: readonly Worker[]
  resume: { from: string[] }
  main?: string | undefined
}

/** Returns the node of the original. A job whose project was uploaded from another machine has none. */
export function originalNodeOf({ submitter, requires, upload }: Omit<Job, 'job'>): string | undefined {
  return upload === undefined && requires?.includes(ORIGINAL_FEATURE) ? submitter : undefined
}

/** Returns whether a node has the user's files. */
export function locationOf(job: Omit<Job, 'job'>, node: string): 'home' | 'away' {
  return node === originalNodeOf(job) ? 'home' : 'away'
}

/** Like {@link mainOrder}, but the members that have brought a generation's state come before those that have joined with it. */
export function referenceOrder(job: Job, { members, resume, main }: Group): string[] {
  const isNewcomer = (trainer: string) => Number(!resume.from.includes(trainer))
  return mainOrder(job, members, main).sort((a, b) => isNewcomer(a) - isNewcomer(b))
}

/**
 * Returns the ids of the workers in the order in which they become the main one: those of the original's node by slot, then the others.
 *
 * @param main - a slot that comes first. Its node then takes the place of the original's.
 */
export function mainOrder(job: Job, workers: readonly Worker[], main?: string): string[] {
  const home = main === undefined ? originalNodeOf(job) : main.slice(0, main.indexOf('/'))
  const keyOf = ({ slot, trainer }: Worker): string => `${Number(slot !== main)} ${slot} ${trainer}`
  const first = home === undefined ? [] : workers.filter(({ node }) => node === home).sort((a, b) => (keyOf(a) < keyOf(b) ? -1 : 1))
  const others = workers.filter(worker => !first.includes(worker)).map(({ trainer }) => trainer)
  return [...first.map(({ trainer }) => trainer), ...rendezvousOrder(`${job.job}/evaluation`, others)]
}
