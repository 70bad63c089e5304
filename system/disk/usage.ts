import { createHash } from 'node:crypto'
import { lstat, readdir, statfs } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'

/** The unit of `Stats.blocks`. */
const BLOCK_BYTES = 512

/**
 * Returns the bytes that the files in some folders take. It follows no links, counts a file with several names once, and leaves out the
 * holes of sparse files. Whatever disappears meanwhile or cannot be read counts as empty.
 */
export async function diskUsage(...folders: string[]): Promise<number> {
  const linked = new Set<string>()
  let total = 0
  for (let folder = folders.pop(); folder !== undefined; folder = folders.pop()) {
    for (const entry of await readdir(folder, { withFileTypes: true }).catch(() => [])) {
      const path = join(folder, entry.name)
      if (entry.isDirectory()) folders.push(path)
      const file = entry.isFile() ? await lstat(path).catch(() => undefined) : undefined
      if (file === undefined || linked.has(`${file.dev}:${file.ino}`)) continue
      if (file.nlink > 1) linked.add(`${file.dev}:${file.ino}`)
      total += Math.min(file.size, file.blocks * BLOCK_BYTES)
    }
  }
  return total
}

/**
 * Returns the path of the temporary folder that belongs to another folder. It is short, because Python's multiprocessing creates Unix
 * sockets in it, whose paths may have only 107 bytes.
 */
export function temporaryFolderOf(folder: string): string {
  return join(tmpdir(), `gradmesh-${createHash('sha256').update(folder).digest('hex').slice(0, 12)}`)
}

/** Returns the free space of the disk that has this path, or undefined if its file system does not report that. */
export async function freeBytesOf(path: string): Promise<number | undefined> {
  const disk = await statfs(path).catch(() => undefined)
  return disk === undefined || disk.blocks === 0 ? undefined : disk.bavail * disk.bsize
}

/** Returns how full the disk that has this path is, if its file system reports that. As in `df`'s percentage, root's reserve does not count. */
export async function spaceOf(path: string): Promise<{ usedBytes: number; totalBytes: number } | undefined> {
  const disk = await statfs(path).catch(() => undefined)
  if (disk === undefined || disk.blocks === 0) return undefined
  const usedBytes = (disk.blocks - disk.bfree) * disk.bsize
  return { usedBytes, totalBytes: usedBytes + disk.bavail * disk.bsize }
}

/** Whether an error, or its cause, is that of a write for which the disk or the user's quota has no room. */
export function isDiskFull(error: unknown): boolean {
  if (!(error instanceof Error)) return false
  return ['ENOSPC', 'EDQUOT'].includes((error as NodeJS.ErrnoException).code ?? '') || isDiskFull(error.cause)
}
