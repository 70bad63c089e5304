import { join } from 'node:path'
import type { Pack } from '../../files/sharing/index.ts'
import type { Copies } from './copies.ts'
import type { Copy } from './copy.ts'

/** The folder in a job's folder that gets what a script has added to a copy. */
const ADDED_FOLDER = 'added-to-shared'

/**
 * Checks a copy, warns of what scripts have done to it, and returns the packs that it lacks.
 *
 * @param folder - the folder of the job that gets the warnings
 */
export async function inspect(copies: Copies, copy: Copy, folder: string, warn: (message: string) => void): Promise<Pack[]> {
  const missing = await copy.check()
  if (!copy.about.isComplete) return [...missing.keys()]
  const [changed] = missing.values()
  if (changed !== undefined) {
    warn(
      `the node's copy of the shared file ${changed.name}${missing.size > 1 ? ' and of others' : ''} was changed or deleted, ` +
        'and is restored before the next trainer starts; a script must write elsewhere'
    )
  }
  // A running script may still need what it has added, such as a lock file.
  if (copies.jobsOf(copy).every(job => job.workers.size === 0)) {
    const [first, ...others] = await copy.moveAdded(join(folder, ADDED_FOLDER))
    const added = others.length === 0 ? first : `${first} and ${others.length} more`
    if (first !== undefined) warn(`a script added ${added} to the shared files; that has been moved to ${join(folder, ADDED_FOLDER)}`)
  }
  return [...missing.keys()]
}
