/** Finds what a script has left in its temporary folder, which is deleted with the job. Plain Python would have kept it. */
import { dirname, join, relative } from 'node:path'
import { type Entry, entryOf, isSecretName, type Journal, listFolder } from '../projects/index.ts'
import type { Stored } from '../snapshots/stored.ts'

/** Its name among the results outside the project. */
export const TEMPORARY_FOLDER = 'TMPDIR'

export async function findTemporary(journal: Journal, isPrivate: (file: string, entry: Entry) => Promise<boolean>): Promise<Stored[]> {
  const found: Stored[] = []
  for (const top of journal.temporary.keys()) {
    const inner = entryOf(top)?.type === 'folder' ? await listFolder(top, undefined, Number.POSITIVE_INFINITY) : []
    for (const file of [top, ...inner.map(({ path }) => join(top, path))]) {
      const entry = entryOf(file)
      const path = join('outside', TEMPORARY_FOLDER, relative(dirname(top), file))
      if (entry?.type !== 'file' || entry.bytes === 0) continue
      if (!path.split('/').some(isSecretName) && !(await isPrivate(file, entry))) found.push({ entry: { ...entry, path }, file, offset: 0 })
    }
  }
  return found
}
