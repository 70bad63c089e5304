import { existsSync } from 'node:fs'
import { readdir, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Clock } from '../../../../common/index.ts'
import type { Agreement } from '../../../../mesh/index.ts'
import { parseGenerationKey } from '../../job/records.ts'
import type { LocalJob } from '../local-job.ts'

/** Checkpoints offered of one job: the newest; and of one that has ended. */
const OFFERED = 4
const OFFERED_ENDED = 1
/** Between two looks at registers that belong to nothing, ms. */
const REGISTERS_LOOK = 3_600_000
/** The file that marks the folder of a job that has ended, for when nobody knows the job any more. */
const ENDED = 'ended'
/** Folders of jobs that nobody knows go after so long, ms: a mesh that was off for weeks hears from their actors of those that have not ended. */
const FORGOTTEN = 180 * 86_400_000
const FORGOTTEN_ENDED = 14 * 86_400_000
/** Who follows a job, or begins from it, may still be about to copy a checkpoint that has just become old, or was read, ms. */
const GRACE = 60_000

/** The checkpoint that a job's file belongs to, if any. */
function checkpointOf(name: string): string | undefined {
  return /^checkpoints\/([^/]+)\//.exec(name)?.[1]
}

/** Whether a file belongs to a checkpoint older than those of the job that this node offers. */
export function isOld(job: Pick<LocalJob, 'files' | 'result'>, name: string): boolean {
  const checkpoint = checkpointOf(name)
  if (checkpoint === undefined) return false
  const newer = new Set([...job.files.keys()].map(checkpointOf).filter(other => other !== undefined && other > checkpoint))
  return newer.size >= (job.result === undefined ? OFFERED : OFFERED_ENDED)
}

interface Use {
  readers: number
  /** When it was last seen to be read, or became old. */
  at: number
  old: boolean
}

/** Removes checkpoints that this node offers no more, and none that is being read. */
export class OldCheckpoints {
  readonly #clock: Clock
  readonly #uses = new WeakMap<LocalJob, Map<string, Use>>()

  constructor(clock: Clock) {
    this.#clock = clock
  }

  /** Keeps the checkpoint that `name` is of. @returns ends that */
  hold(job: LocalJob, name: string): () => void {
    const checkpoint = checkpointOf(name)
    if (checkpoint === undefined) return () => {}
    const use = this.#use(job, checkpoint)
    use.readers++
    return () => {
      use.readers--
      use.at = this.#clock.now()
    }
  }

  async remove(job: LocalJob): Promise<void> {
    const now = this.#clock.now()
    const old = [...job.files.keys()].filter(name => isOld(job, name))
    for (const checkpoint of new Set(old.map(name => checkpointOf(name)!))) {
      const use = this.#use(job, checkpoint)
      if (!use.old) Object.assign(use, { old: true, at: now })
      if (use.readers > 0 || now - use.at < GRACE) continue
      for (const name of old) if (checkpointOf(name) === checkpoint) job.files.delete(name)
      this.#uses.get(job)?.delete(checkpoint)
      await rm(join(job.folder, 'checkpoints', checkpoint), { recursive: true, force: true })
    }
  }

  #use(job: LocalJob, checkpoint: string): Use {
    const uses = this.#uses.get(job) ?? new Map<string, Use>()
    this.#uses.set(job, uses)
    const use = uses.get(checkpoint) ?? { readers: 0, at: 0, old: false }
    uses.set(checkpoint, use)
    return use
  }
}

/** Marks the folders of jobs that have ended. @returns these jobs */
export async function markEnded(folder: string, find: (job: string) => LocalJob | undefined): Promise<LocalJob[]> {
  const jobs = (await readdir(folder).catch(() => [])).map(find).filter(job => job?.result !== undefined) as LocalJob[]
  // On a full disk, which has no room for the marks, the rest of the work is wanted most.
  for (const job of jobs) await writeFile(join(job.folder, ENDED), '').catch(() => {})
  return jobs
}

/** Removes folders of jobs that nobody knows any more and in which nothing was written for long: for two weeks where the job has ended. */
export async function removeForgotten(folder: string, known: (job: string) => boolean): Promise<void> {
  for (const job of await readdir(folder).catch(() => [])) {
    if (known(job)) continue
    // The two weeks begin when it is first found unknown: this node may have been off for as long.
    const [mark, found] = [join(folder, job, ENDED), join(folder, job, 'forgotten')]
    if (existsSync(mark)) await rename(mark, found)
    const age = existsSync(found) ? FORGOTTEN_ENDED : FORGOTTEN
    const paths = ['.', 'checkpoints', 'events.jsonl'].map(name => join(folder, job, name))
    const times = await Promise.all(
      paths.map(path =>
        stat(path).then(
          found => found.mtimeMs,
          () => 0
        )
      )
    )
    if (Date.now() - Math.max(...times) > age) await rm(join(folder, job), { recursive: true, force: true })
  }
}

/**
 * Forgets registers of jobs that nobody here knows, and of nothing at all, once they are an hour old: any member can have them kept, and
 * there is room for only so many. Those of actors are the runtime's own to forget.
 *
 * @returns ends that
 */
export function forgetStrays(agreement: Pick<Agreement, 'keys' | 'forget'>, known: (job: string) => boolean, clock: Clock): () => void {
  let strays = new Set<string>()
  let cancel = () => {}
  const look = () => {
    const found = agreement.keys().filter(key => !key.startsWith('actor/') && !known(parseGenerationKey(key)?.job ?? ''))
    for (const key of found) if (strays.has(key)) agreement.forget(key)
    strays = new Set(found)
    cancel = clock.setTimer(REGISTERS_LOOK, look)
  }
  look()
  return () => cancel()
}
