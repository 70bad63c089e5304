/** Tells whether the places that a script writes to outside its project are on a disk that another machine has too. */
import { lstatSync } from 'node:fs'
import { hostname } from 'node:os'
import { dirname } from 'node:path'
import type { FilesStatus } from '../network/messages.ts'

const MAX_FOLDERS = 8

/** Describes one of these files in each of their first folders. A network file system gives it the same inode on all machines. */
export function inodesOf(files: Iterable<string>): FilesStatus['inodes'] {
  const byFolder = new Map<string, [string, string]>()
  for (const file of files) {
    const inode = byFolder.has(dirname(file)) ? undefined : inodeOf(file)
    if (inode !== undefined) byFolder.set(dirname(file), [file, inode])
    if (byFolder.size === MAX_FOLDERS) break
  }
  return byFolder.size === 0 ? undefined : { host: hostname(), files: [...byFolder.values()] }
}

export function seesFilesOf(inodes: FilesStatus['inodes']): boolean {
  return inodes !== undefined && inodes.host !== hostname() && inodes.files.some(([file, inode]) => inodeOf(file) === inode)
}

function inodeOf(file: string): string | undefined {
  try {
    return String(lstatSync(file, { bigint: true }).ino)
  } catch {
    // The file has gone, or is out of this user's reach.
    return undefined
  }
}
