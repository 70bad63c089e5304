import { existsSync } from 'node:fs'
import { readdir, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type Clock, repeat } from '../../common/index.ts'
import type { Agreement } from '../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { parseGenerationKey } from '../records.ts'

/** How often the node looks for orphaned registers. */
const ORPHAN_CHECK_INTERVAL_MS = 3_600_000
/** The name of a marker file in the folder of an ended job. It still shows that the job ended once the job's records have expired. */
const ENDED_MARKER = 'ended'
/**
 * How long the folder of an unknown job is kept. It is long for a job that has not ended, because a mesh that was down for weeks
 * rediscovers such jobs from their actors.
 */
const UNKNOWN_JOB_TTL_MS = 180 * 86_400_000
const ENDED_JOB_TTL_MS = 14 * 86_400_000
/** Matches the entries of a job's folder that hold its results. */
const RESULTS = /^(model\..+|checkpoints|snapshots|tensors|parts|result\.json)$/

/** Writes the marker file into the folders of ended jobs, and returns those jobs. */
export async function markEnded(folder: string, find: (job: string) => LocalJob | undefined): Promise<LocalJob[]> {
  const jobs = (await readdir(folder).catch(() => [])).map(find).filter(job => job?.result !== undefined) as LocalJob[]
  // A failed write is ignored. If the disk is full, it is all the more important that the cleanup continues.
  for (const job of jobs) await writeFile(join(job.folder, ENDED_MARKER), '').catch(() => {})
  return jobs
}

/**
 * Deletes the folders of unknown jobs that have not been modified for 180 days, or for two weeks if the job has ended. A folder with
 * results is kept, because nothing tells whether they were fetched.
 *
 * @returns the paths of those folders
 */
export async function removeForgotten(folder: string, known: (job: string) => boolean): Promise<Record<'removed' | 'kept', string[]>> {
  const outcome = { removed: [] as string[], kept: [] as string[] }
  for (const job of await readdir(folder).catch(() => [])) {
    if (known(job)) continue
    // The rename modifies the folder, so the two weeks start when the job is first found unknown. This node may have been down that long.
    const [mark, found] = [join(folder, job, ENDED_MARKER), join(folder, job, 'forgotten')]
    if (existsSync(mark)) await rename(mark, found)
    const age = existsSync(found) ? ENDED_JOB_TTL_MS : UNKNOWN_JOB_TTL_MS
    const paths = ['.', 'checkpoints', 'events.jsonl'].map(name => join(folder, job, name))
    const times = await Promise.all(paths.map(async path => (await stat(path).catch(() => undefined))?.mtimeMs ?? 0))
    if (Date.now() - Math.max(...times) <= age) continue
    const hasResults = (await readdir(join(folder, job)).catch(() => [])).some(name => RESULTS.test(name))
    if (!hasResults) await rm(join(folder, job), { recursive: true, force: true })
    outcome[hasResults ? 'kept' : 'removed'].push(join(folder, job))
  }
  return outcome
}

/**
 * Periodically deletes consensus registers that have belonged to no known job for an hour. Any member can create registers, and a node
 * stores only a limited number. The registers of actors are left to the runtime.
 *
 * @returns a function that stops the periodic check
 */
export function forgetOrphanedRegisters(
  agreement: Pick<Agreement, 'keys' | 'forget'>,
  known: (job: string) => boolean,
  clock: Clock
): () => void {
  let orphans = new Set<string>()
  const look = () => {
    const found = agreement.keys().filter(key => !key.startsWith('actor/') && !known(parseGenerationKey(key)?.job ?? ''))
    for (const key of found) if (orphans.has(key)) agreement.forget(key)
    orphans = new Set(found)
  }
  look()
  return repeat(clock, ORPHAN_CHECK_INTERVAL_MS, look)
}
