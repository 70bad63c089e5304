/** Keeps jobs that were submitted together, and have all found the same next free `runs/expN`, from mixing their results there. */
import { basename } from 'node:path'
import { deliveredEntries, entryAt, type Receipt } from '../projects/index.ts'
import type { Stored } from './snapshot.ts'

const NUMBERED = /^(.*(?:run|exp|experiment|trial|version|train)[-_]?)(\d{1,9})$/is

/** Returns a job's files with the next free number for each of its folders that another job has made too. The receipt records those. */
export async function withFreeNumbers(
  files: Map<string, Stored>,
  receipt: Receipt,
  { project, note }: { project: string; note?: ((message: string) => void) | undefined }
): Promise<Map<string, Stored>> {
  const placeOf = (path: string): string => {
    const [from = '', to = ''] = receipt.renumbered.find(([from]) => `${path}/`.startsWith(`${from}/`)) ?? []
    return to + path.slice(from.length)
  }
  for (const [path, { entry }] of files) {
    const [, stem, digits = ''] = NUMBERED.exec(path) ?? []
    if (stem === undefined || entry.type !== 'folder' || entry.isResumed || receipt.files.has(path) || placeOf(path) !== path) continue
    if (entryAt(project, path) === undefined || !(await deliveredEntries(project)).has(path)) continue
    const isTaken = (other: string) => files.has(other) || entryAt(project, other) || receipt.renumbered.some(([, to]) => to === other)
    let free = path
    for (let number = Number(digits); isTaken(free); number++) free = stem + String(number).padStart(digits.length, '0')
    receipt.renumbered.push([path, free])
    note?.(`another job has taken ${path}, so this job's is named ${basename(free)}`)
  }
  return new Map(Array.from(files, ([path, stored]) => [placeOf(path), stored]))
}
