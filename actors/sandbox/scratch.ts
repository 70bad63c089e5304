import { readdirSync } from 'node:fs'
import { chmod, readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { Logger } from '../../common/index.ts'

/** Removes a scratch folder, even if deployed code has changed its permissions. A failure is logged and not thrown. */
export async function removeScratch(folder: string, logger: Logger): Promise<void> {
  const remove = () => rm(folder, { recursive: true, force: true })
  try {
    await remove().catch(async () => {
      await makeRemovable(folder)
      await remove()
    })
  } catch (error) {
    logger.warn(`cannot remove the scratch folder of deployed actors: ${(error as Error).message}`)
  }
}

/** Removes the entries that a folder has now. Entries that are created in the meantime remain. */
export async function emptyScratch(folder: string, logger: Logger): Promise<void> {
  let left: string[] = []
  try {
    left = readdirSync(folder)
  } catch {
    // The folder does not exist until the first process starts.
  }
  for (const name of left) await removeScratch(join(folder, name), logger)
}

/** Gives this user permission to list and empty a folder and its subfolders. */
async function makeRemovable(folder: string): Promise<void> {
  await chmod(folder, 0o700)
  for (const entry of await readdir(folder, { withFileTypes: true })) if (entry.isDirectory()) await makeRemovable(join(folder, entry.name))
}
