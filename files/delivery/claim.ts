/** Lets one process at a time deliver a job's files to a project. A command holds the claim for as long as it follows the job. */
import { readdirSync, rmdirSync, rmSync } from 'node:fs'
import { mkdir, rm, stat, utimes } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { makeReceiptsFolder } from '../projects/index.ts'

const RENEWAL_INTERVAL_MS = 2000
/** The claim of a process that was killed ends after this long. */
export const CLAIM_TIMEOUT_MS = 20_000

export interface Claim {
  /** A folder for the holder's temporary files. */
  folder: string
  release(): void
}

/** Returns undefined if another process has the claim. @throws if the project cannot be written */
export async function claimDelivery(project: string, name: string): Promise<Claim | undefined> {
  const folder = join(await makeReceiptsFolder(project), `${name}.lock`)
  const found = await stat(folder).catch(() => undefined)
  if (found !== undefined && Date.now() - found.mtimeMs < CLAIM_TIMEOUT_MS) return undefined
  if (found !== undefined) await rm(folder, { recursive: true, force: true })
  if ((await mkdir(folder, { recursive: true, mode: 0o700 })) === undefined) return undefined
  // If the user has deleted the folder, the next download makes it again.
  const renewal = setInterval(() => void utimes(folder, new Date(), new Date()).catch(() => {}), RENEWAL_INTERVAL_MS).unref()
  const release = (): void => {
    clearInterval(renewal)
    process.off('exit', release)
    try {
      rmSync(folder, { recursive: true, force: true })
      // A job without results leaves no trace in the project.
      if (readdirSync(dirname(folder)).length > 1) return
      rmSync(join(dirname(folder), '.gitignore'))
      rmdirSync(dirname(folder))
    } catch {
      // The project is gone, or another job has just begun to use the folder.
    }
  }
  process.on('exit', release)
  return { folder, release }
}
