/** Finds the results that a script has written outside its project. A snapshot has those that return to the user as `outside/PATH`. */
import { existsSync, lstatSync, readdirSync, statfsSync } from 'node:fs'
import { homedir, tmpdir } from 'node:os'
import { basename, dirname, isAbsolute, join, resolve } from 'node:path'
import { type Entry, entryOf, hasUsualMode, isPrivateName, type Journal, listFolder, named, type PrivateFolder } from '../projects/index.ts'
import { ifReachable } from '../projects/listing.ts'
import { isSecretName } from '../projects/secret-files.ts'
import { COARSE_TIME_MS } from '../projects/status.ts'
import type { Snapshot } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'

/** The types that `statfs` reports for NFS, SMB, Lustre, GPFS, Ceph and BeeGFS. Files there outlast their machine. */
const NETWORK_FILE_SYSTEMS = new Set([0x6969, 0xff534d42, 0xfe534d42, 0x0bd00bd0, 0x47504653, 0x00c36400, 0x19830326])
/** A changed folder with more entries is not searched to its end, and counts as having results. */
const MAX_SEARCHED_ENTRIES = 1000

/** A file or folder outside the project that an attached script has changed since its start-up. */
export interface OutsidePlace {
  /** The path that the user knows. */
  path: string
  /** It is on this machine's `disk`, in the `private` folder beside the project, or in the project in place of the user's `link`. */
  kind: 'disk' | 'private' | 'link'
  /** The real paths that have changed. */
  files: string[]
}

/** Returns the places that only this machine has, with those links of the user's for which it has a folder. */
export function outsidePlaces(journal: Journal, folder: PrivateFolder, snapshot: Snapshot): OutsidePlace[] {
  const { root, cwd } = folder
  const since = journal.stepping.get(root)
  if (since === undefined) return []
  const places = Array.from(changedPlaces(journal, folder), ([place, files]): OutsidePlace => {
    return place.startsWith(`${root}/`) ? { path: place.slice(root.length), kind: 'private', files } : { path: place, kind: 'disk', files }
  })
  // Of the given paths, only links have a time and no mode.
  for (const [link, modified] of journal.given) {
    if (modified === 0 || journal.modes.has(link) || !link.startsWith(`${cwd}/`) || entryOf(link)?.type !== 'folder') continue
    const inner = [...snapshot.working.values()].filter(({ entry }) => entry.path.startsWith(`project${link.slice(cwd.length)}/`))
    if (inner.some(({ entry }) => entry.modified > since)) places.push({ path: link.slice(root.length), kind: 'link', files: [] })
  }
  return places
}

/** Returns the outermost folders with what has changed there since the start-up. A file in a folder for everything stands for itself. */
function changedPlaces(journal: Journal, { root, project }: PrivateFolder): Map<string, string[]> {
  const since = journal.stepping.get(root)
  if (since === undefined) return new Map()
  const files = [...journal.outside.keys()].filter(file => {
    const entry = entryOf(file)
    const hasChanged = entry !== undefined && entry.modified > since && (entry.type !== 'file' || entry.bytes > 0)
    const counts = (hasChanged || (entry !== undefined && journal.growing.has(file))) && isResult(file) && !isOnNetwork(file)
    return counts && (entry?.type !== 'folder' || hasResults(file, since))
  })
  const general = ['/', homedir(), tmpdir(), '/tmp', dirname(project)].flatMap(path => [path, resolve(root + path)])
  const placeOf = (file: string): string => (general.includes(dirname(file)) || entryOf(file)?.type === 'folder' ? file : dirname(file))
  const own = new Map(files.map(file => [file, placeOf(file)]))
  const places = new Set(own.values())
  const outermost = (path: string, found = path): string =>
    path === '/' ? found : outermost(dirname(path), places.has(path) ? path : found)
  return Map.groupBy(files, file => outermost(own.get(file)!))
}

/** Whether a folder has a file that has changed after a time. Its own time also changes if the script removes a scratch file there. */
function hasResults(folder: string, since: number): boolean {
  const paths = [folder]
  for (const path of paths) {
    const status = ifReachable(() => lstatSync(path, { throwIfNoEntry: false }))
    if (status === undefined || !isResult(path)) continue
    if (status.isDirectory()) for (const name of ifReachable(() => readdirSync(path)) ?? []) paths.push(join(path, name))
    else if (status.size > 0 && status.ctimeMs > since) return true
    if (paths.length > MAX_SEARCHED_ENTRIES) return true
  }
  return false
}

/** Returns the noted paths that return from another machine: those that an argument names, and all in the places that have changed. */
export function returningPaths(journal: Journal, folder: PrivateFolder): Set<string> {
  const places = [...changedPlaces(journal, folder).keys()]
  const isInPlace = (file: string): boolean => places.some(place => `${file}/`.startsWith(`${place}/`))
  const noted = [...journal.named.keys(), ...[...journal.outside.keys()].filter(isInPlace)]
  const isTrials = (file: string): boolean => file.startsWith(`${overlayOf(journal)}/`)
  return new Set(noted.filter(file => entryOf(file) !== undefined && isResult(file) && (isTrials(file) || !isOnNetwork(file))))
}

/** Returns the folder in which a trial's writes outside the project are. python/gradmesh_engine/files/overlay.py puts them there. */
export function overlayOf(journal: Journal): string {
  return join(dirname(journal.path), 'outside')
}

export async function findOutside(journal: Journal, folder: PrivateFolder, { onlyPrivate = false } = {}): Promise<Stored[]> {
  // The new files next to the project are below this.
  const { root } = folder
  const found = new Map<string, Stored>()
  const add = (file: string, entry: Entry, since: number): void => {
    const path = join('outside', file.slice([root, overlayOf(journal)].find(top => file.startsWith(`${top}/`))?.length))
    // An absolute link would lead to something else on the user's machine.
    const travels = entry.type === 'file' || (entry.type === 'link' && !isAbsolute(entry.target!))
    // The files of a private folder must not be readable in its copy.
    if ((travels || (entry.type === 'folder' && !hasUsualMode(entry))) && hasChangedSince(file, since))
      found.set(file, { entry: { ...entry, path }, file, offset: 0 })
  }
  // A folder may have been filled under another name, at any time since the first record.
  const since = Math.min(...[journal.named, journal.outside].map(noted => noted.values().next().value ?? Number.POSITIVE_INFINITY))
  const ofTrial = () => [...journal.named.keys()].filter(file => file.startsWith(`${overlayOf(journal)}/`) && isResult(file))
  for (const file of onlyPrivate ? ofTrial() : returningPaths(journal, folder)) {
    const entry = entryOf(file)
    if (entry === undefined) continue
    add(file, entry, since)
    if (entry.type !== 'folder') continue
    for (const inner of await listFolder(file, ({ path }) => isResult(join(file, path)), Number.POSITIVE_INFINITY))
      add(join(file, inner.path), inner, since)
  }
  return [...found.values()]
}

/**
 * Returns the warning for a snapshot's results outside the project.
 *
 * @param places - what the script's arguments name. It may have chosen a subfolder by the files that it has found there.
 * @param copies - the folder that has the results
 */
export function describeOutside(paths: readonly string[], places: readonly string[], copies: string, isTrial = false): string {
  const folders = [...new Set(paths.map(path => places.find(place => `/${path}`.startsWith(`${place}/`)) ?? dirname(`/${path}`)))]
  const outermost = folders.filter(folder => !folders.some(other => folder.startsWith(`${other}/`)))
  if (isTrial) return `a trial does not change ${named(outermost)}; what it wrote there is in ${copies}`
  return `the script has used ${named(outermost)} on another machine, without your files there; what it wrote is in ${copies}`
}

function isOnNetwork(file: string): boolean {
  try {
    return NETWORK_FILE_SYSTEMS.has(statfsSync(dirname(file)).type >>> 0)
  } catch {
    // The script has just removed the folder.
    return false
  }
}

/** A script may open its data for writing, and only read it. */
export function hasChangedSince(file: string, time: number): boolean {
  return (lstatSync(file, { throwIfNoEntry: false })?.ctimeMs ?? 0) > time - COARSE_TIME_MS
}

function isResult(file: string): boolean {
  return !isPrivateName(basename(file)) && !dirname(file).split('/').some(isLoginFolder) && !isInCache(file)
}

function isLoginFolder(name: string): boolean {
  return name.startsWith('.') && isSecretName(name)
}

/** Programs mark their caches with this file, as backup tools expect. */
export function isInCache(path: string): boolean {
  return path !== '/' && (existsSync(join(path, 'CACHEDIR.TAG')) || isInCache(dirname(path)))
}
