import { existsSync } from 'node:fs'
import { readdir, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type Clock, repeat } from '../../../common/index.ts'
import type { Agreement } from '../../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { checkpointFiles, checkpointOf, isSplitCheckpoint } from '../checkpoint-names.ts'
import { parseGenerationKey } from '../records.ts'
import { snapshotOf } from '../snapshot-names.ts'
import { cacheFileOf } from './file-store.ts'
import { completeCheckpoints } from './offers.ts'

/** How many of a job's newest checkpoints a node offers while the job runs, and after it has ended. */
const OFFERED_CHECKPOINTS = 4
const OFFERED_CHECKPOINTS_ENDED = 1
/** How many complete checkpoints of a split model are offered while its job runs. They are large. */
const OFFERED_SPLIT_CHECKPOINTS = 2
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
const RESULTS = /^(model\..+|checkpoints|snapshots|parts|result\.json)$/
/** A checkpoint is kept this long after it became old or was last read, because a client or trainer may be about to copy it. */
const GRACE_PERIOD_MS = 60_000

/**
 * Returns the oldest checkpoint that the job of a split model keeps. A node cannot tell that from its own files, because it may hold only
 * some parts, and the others may never be written. While the job runs, it also keeps the newest one that would survive the loss of a node.
 *
 * @param holdings - the names of the files on each live node
 */
export function oldestKept(holdings: readonly ReadonlySet<string>[], hasEnded: boolean): string | undefined {
  const all = new Set(holdings.flatMap(names => [...names]))
  const complete = completeCheckpoints(all)
  if (hasEnded) return complete[0]
  const isCopied = (name: string) => holdings.filter(names => names.has(name)).length > 1
  const newestCopied = complete.findIndex(checkpoint => checkpointFiles(checkpoint, all).every(isCopied))
  return complete[Math.max(OFFERED_SPLIT_CHECKPOINTS - 1, newestCopied)]
}

/** Whether a file belongs to a checkpoint or a snapshot that is too old for this node to offer. */
export function isOld(job: Pick<LocalJob, 'files' | 'result' | 'oldestKept' | 'snapshotChain'>, name: string): boolean {
  const { snapshotChain: chain = [] } = job
  if (snapshotOf(name) !== undefined) return name < (chain.at(-1) ?? '') && !chain.includes(name)
  const checkpoint = checkpointOf(name)
  if (checkpoint === undefined) return false
  if (isSplitCheckpoint(checkpoint)) return checkpoint < (job.oldestKept ?? '')
  const newer = new Set([...job.files.keys()].map(checkpointOf).filter(other => other !== undefined && other > checkpoint))
  return newer.size >= (job.result === undefined ? OFFERED_CHECKPOINTS : OFFERED_CHECKPOINTS_ENDED)
}

interface Use {
  readers: number
  /** When the checkpoint was last read, or when it became old. */
  at: number
  old: boolean
}

/** Returns what is deleted as a whole if a file is old: the folder of its checkpoint, or the file of a snapshot. */
function unitOf(name: string): string | undefined {
  const checkpoint = checkpointOf(name)
  return checkpoint === undefined ? snapshotOf(name) && name : `checkpoints/${checkpoint}`
}

/** Deletes the checkpoints and snapshots that this node no longer offers, except while they are being read. */
export class OldCheckpoints {
  readonly #clock: Clock
  readonly #uses = new WeakMap<LocalJob, Map<string, Use>>()

  constructor(clock: Clock) {
    this.#clock = clock
  }

  /** Protects the checkpoint that contains the file `name` from deletion. Returns a function that ends the protection. */
  hold(job: LocalJob, name: string): () => void {
    const unit = unitOf(name)
    if (unit === undefined) return () => {}
    const use = this.#use(job, unit)
    use.readers++
    return () => {
      use.readers--
      use.at = this.#clock.now()
    }
  }

  async remove(job: LocalJob): Promise<void> {
    const now = this.#clock.now()
    const old = [...job.files.keys()].filter(name => isOld(job, name))
    for (const [unit, names] of Map.groupBy(old, name => unitOf(name)!)) {
      const use = this.#use(job, unit)
      if (!use.old) Object.assign(use, { old: true, at: now })
      if (use.readers > 0 || now - use.at < GRACE_PERIOD_MS) continue
      for (const name of names) job.files.delete(name)
      this.#uses.get(job)?.delete(unit)
      await rm(join(job.folder, unit), { recursive: true, force: true })
      await rm(cacheFileOf(join(job.folder, unit)), { force: true })
    }
  }

  #use(job: LocalJob, unit: string): Use {
    const uses = this.#uses.get(job) ?? new Map<string, Use>()
    this.#uses.set(job, uses)
    const use = uses.get(unit) ?? { readers: 0, at: 0, old: false }
    uses.set(unit, use)
    return use
  }
}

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
