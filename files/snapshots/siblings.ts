/** Lets the trainers of a node share large results. python/gradmesh_engine/files/copies.py copies such a file before a script writes to it. */
import { appendFileSync, lstatSync, readFileSync } from 'node:fs'
import { link, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { entryOf, isSameTime, isSameVersion, placesOf } from '../projects/index.ts'
import { startsWith } from './compare.ts'
import { copyStored, LARGE_FILE_BYTES, type PlaceOptions } from './place.ts'
import type { Stored } from './stored.ts'

/** This file in a job's folder tells the hard links between trainers from those that a script has made. */
const SHARED_INODES = '.shared-inodes'

/** Returns a `copy` for `placeFile` that makes a hard link, if another trainer of this node has the file already. */
export function linkFromSibling(jobFolder: string, work: string, file: string, stored: Stored): PlaceOptions['copy'] {
  const { entry } = stored
  if (entry.bytes < LARGE_FILE_BYTES || entry.appended || entry.step !== undefined || !file.startsWith(`${work}/`)) return undefined
  if (entry.isInUse || entry.inode !== undefined) return undefined
  const others = placesOf(jobFolder).map(({ place }) => place + file.slice(work.length))
  const other = others.find(
    other => other !== file && isSameVersion(entryOf(other), entry) && (entry.mode === undefined || entryOf(other)?.mode === entry.mode)
  )
  if (other === undefined) return undefined
  return async temporary => {
    // The other script may have replaced or removed its file just now.
    await link(other, temporary).then(
      () => noteShared(jobFolder, temporary),
      () => {}
    )
    const isAmbiguous = isSameVersion(entryOf(file), entry) || entry.earlier?.some(time => isSameTime(time, entry.modified))
    if (isSameVersion(entryOf(temporary), entry) && (!isAmbiguous || (await startsWith(temporary, stored)))) return
    await rm(temporary, { force: true })
    await copyStored(stored, temporary)
  }
}

/** Runs a write that all trainers need. A shared file stays known as one, although it gets a new time. */
export async function keepingShared(jobFolder: string, file: string, write: () => Promise<void>): Promise<void> {
  const isShared = lstatSync(file).nlink > 1 && readFileSync(join(jobFolder, SHARED_INODES), { flag: 'a+' }).includes(lineOf(file))
  await write()
  if (isShared) noteShared(jobFolder, file)
}

function noteShared(jobFolder: string, file: string): void {
  appendFileSync(join(jobFolder, SHARED_INODES), lineOf(file))
}

function lineOf(file: string): string {
  const { ino, mtimeNs } = lstatSync(file, { bigint: true })
  return `${ino}-${mtimeNs}\n`
}
