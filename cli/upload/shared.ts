import { dirname, join } from 'node:path'
import { listShared, parseSnapshot, refsOf } from '../../files/sharing/index.ts'
import type { UploadArchive } from './archive.ts'

/** Adds a path of `--share`, and returns warnings about what was left out. */
export async function addShared(archive: UploadArchive, path: string, signal: AbortSignal | undefined): Promise<string[]> {
  const { folders, files, warning } = await listShared(path, { signal })
  const entries = files.map(({ name, bytes, modified, executable }) => ({
    path: name,
    type: 'file' as const,
    bytes,
    modified: modified * 1000,
    ...(executable && { executable })
  }))
  for (const folder of folders) archive.addFolder(join(dirname(path), folder), [])
  archive.addFolder(dirname(path), entries)
  const snapshot = parseSnapshot(path)
  if (snapshot !== undefined) for (const ref of refsOf(snapshot)) await archive.addFile(join(snapshot.repository, 'refs', ref))
  return warning === undefined ? [] : [warning]
}
