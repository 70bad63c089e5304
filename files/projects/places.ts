/**
 * Gives the private folders of a project the same paths in every job, because scripts save absolute paths and libraries name their caches
 * after them. Between jobs, such a place leads to the machine's own files.
 *
 * A place is held by a hidden folder of a job, for as long as each has a link to the other. Deleting that folder therefore frees it.
 */
import { createHash, randomUUID } from 'node:crypto'
import { lstatSync, mkdirSync, readdirSync, realpathSync, renameSync, rmSync, statSync, symlinkSync } from 'node:fs'
import { readdir, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { entryOf } from './listing.ts'
import { DISCARDED_PLACES } from './never-sent.ts'

/** The holder's link to its place, and the suffix of the place's link to its holder. files/siblings.py follows both. */
const PLACE_LINK = 'place'
const HOLDER_SUFFIX = '.holder'
/** The lock covers a few renames, so one of this age was left by a process that died. */
const LOCK_TIMEOUT_MS = 10_000
const LOCK_POLL_MS = 5

/** Returns the place that a folder holds. If it has none, it gets the project's next free one from `first`, at which nothing exists yet. */
export async function claimPlace(places: string, project: string, holder: string, first = 0): Promise<string> {
  mkdirSync(holder, { recursive: true })
  const name = createHash('sha256').update(project).digest('hex').slice(0, 10)
  return await locked(places, folder => {
    const held = placeOf(holder)
    if (held !== undefined) return held
    let number = first
    while (entryOf(join(folder, `${name}-${number}${HOLDER_SUFFIX}`)) !== undefined) number++
    const place = join(folder, `${name}-${number}`)
    discard(place)
    discard(join(holder, PLACE_LINK), folder)
    symlinkSync(holder, place + HOLDER_SUFFIX)
    symlinkSync(place, join(holder, PLACE_LINK))
    return place
  })
}

/** Returns the places that a job holds on this node. */
export function placesOf(jobFolder: string): { holder: string; place: string }[] {
  if (!statSync(jobFolder, { throwIfNoEntry: false })) return []
  const holders = readdirSync(jobFolder).flatMap(name => (name.startsWith('.') ? join(realpathSync(jobFolder), name) : []))
  return holders.flatMap(holder => {
    const place = placeOf(holder)
    return place === undefined ? [] : { holder, place }
  })
}

/** Deletes the content of a job's places. It needs no room on the disk, unlike the lock. */
export async function emptyPlaces(jobFolder: string): Promise<void> {
  for (const { place } of placesOf(jobFolder)) await rm(place, { recursive: true, force: true, maxRetries: 3 })
}

/** Returns where the content of a holder's place is once its job has ended. */
export function restingPlaceOf(holder: string): string {
  return join(holder, 'files')
}

/** Moves the content of a place into its holder, where it stays for as long as the job does. */
export async function releasePlace({ holder, place }: { holder: string; place: string }): Promise<void> {
  await locked(dirname(place), () => {
    if (placeOf(holder) !== place) return
    moveIntoHolder(holder, place)
    vacate(place)
  })
}

/** Moves a job's folder with the content of the places that it still holds, which would otherwise be discarded. */
export function moveWithPlaces(jobFolder: string, target: string): void {
  for (const { holder, place } of placesOf(jobFolder)) moveIntoHolder(holder, place)
  renameSync(jobFolder, target)
}

function moveIntoHolder(holder: string, place: string): void {
  if (statSync(place, { throwIfNoEntry: false })) {
    discard(restingPlaceOf(holder), dirname(place))
    renameSync(place, restingPlaceOf(holder))
  }
  discard(join(holder, PLACE_LINK), dirname(place))
}

function placeOf(holder: string): string | undefined {
  const place = entryOf(join(holder, PLACE_LINK))?.target
  return place !== undefined && entryOf(place + HOLDER_SUFFIX)?.target === holder ? place : undefined
}

function vacate(place: string): void {
  const unfinished = readdirSync(dirname(place)).filter(name => name.startsWith(`${basename(place)}.`) && name.endsWith('.part'))
  for (const name of [basename(place), ...unfinished]) discard(join(dirname(place), name))
  mkdirSync(place)
  symlinkSync('/', join(place, 'root'))
  discard(place + HOLDER_SUFFIX)
}

/** Leaves the deletion to another thread, because even that of a link can wait for a busy disk. */
function discard(path: string, places = dirname(path)): void {
  if (lstatSync(path, { throwIfNoEntry: false })) renameSync(path, join(places, DISCARDED_PLACES, randomUUID()))
}

/** Runs a change while no other process does, after freeing the places whose holders are gone. */
async function locked<T>(places: string, change: (folder: string) => T): Promise<T> {
  const [lock, discarded] = [join(places, '.lock'), join(places, DISCARDED_PLACES)]
  mkdirSync(discarded, { recursive: true })
  while (!tryLock(lock)) await sleep(LOCK_POLL_MS)
  try {
    const folder = realpathSync(places)
    for (const name of readdirSync(folder).filter(name => name.endsWith(HOLDER_SUFFIX))) {
      const place = join(folder, basename(name, HOLDER_SUFFIX))
      if (placeOf(entryOf(join(folder, name))?.target ?? '') !== place) vacate(place)
    }
    return change(folder)
  } finally {
    await rm(lock, { recursive: true, force: true })
    // Another process may be deleting the same folders, and the next change tries again.
    for (const name of await readdir(discarded)) await rm(join(discarded, name), { recursive: true, force: true }).catch(() => {})
  }
}

function tryLock(lock: string): boolean {
  try {
    mkdirSync(lock)
    return true
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'EEXIST') throw error
    const madeAt = statSync(lock, { throwIfNoEntry: false })?.mtimeMs ?? Date.now()
    if (Math.abs(Date.now() - madeAt) > LOCK_TIMEOUT_MS) rmSync(lock, { recursive: true, force: true })
    return false
  }
}
