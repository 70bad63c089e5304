/** Keeps jobs that were submitted together, and have all found the same next free `runs/expN`, from writing the same files there. */
import { lstatSync } from 'node:fs'
import { basename, join } from 'node:path'
import { entryAt, NUMBERED_RUN, type Receipt, readReceipts } from '../projects/index.ts'
import type { Stored } from '../snapshots/stored.ts'

/** Returns a job's files with the next free number for each of its folders in which one collides with another job's. The receipt records those. */
export async function withFreeNumbers(
  files: Map<string, Stored>,
  receipt: Receipt,
  { project, since, note }: { project: string; since: number; note?: ((message: string) => void) | undefined }
): Promise<Map<string, Stored>> {
  const placeOf = (path: string): string => {
    const [from = '', to = ''] = receipt.renumbered.find(([from]) => `${path}/`.startsWith(`${from}/`)) ?? []
    return to + path.slice(from.length)
  }
  const present = [...files].flatMap(([path, { entry }]) =>
    entry.type !== 'folder' && !entry.isResumed && !receipt.files.has(placeOf(path)) && entryAt(project, path) !== undefined ? path : []
  )
  const others = present.length === 0 ? [] : (await readReceipts(project)).filter(({ submitted }) => submitted !== since)
  // A script that writes where an earlier job has does not choose its folder by a free number.
  const isNew = (path: string): boolean => lstatSync(join(project, path)).ctimeMs >= since
  const colliding = present.filter(path => isNew(path) && others.some(other => other.files.has(path)))
  for (const [path, { entry }] of files) {
    const [, stem, digits = ''] = NUMBERED_RUN.exec(path) ?? []
    if (stem === undefined || entry.type !== 'folder' || entry.isResumed || entry.isNamed || placeOf(path) !== path) continue
    const wasGiven = entry.seen !== undefined && entry.seen.length > 0
    if (wasGiven || !colliding.some(file => file.startsWith(`${path}/`))) continue
    const isTaken = (other: string) => files.has(other) || entryAt(project, other) || receipt.renumbered.some(([, to]) => to === other)
    let free = path
    for (let number = Number(digits); isTaken(free); number++) free = stem + String(number).padStart(digits.length, '0')
    receipt.renumbered.push([path, free])
    note?.(`another job has taken ${path}, so this job's is named ${basename(free)}`)
  }
  return new Map(Array.from(files, ([path, stored]) => [placeOf(path), stored]))
}
