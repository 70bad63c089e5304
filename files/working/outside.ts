/** Finds the results that a script has written outside its project, at a place that an argument names. A snapshot has each as `outside/PATH`. */
import { existsSync, lstatSync, statfsSync } from 'node:fs'
import { basename, dirname, isAbsolute, join } from 'node:path'
import { type Entry, entryOf, isPrivateName, type Journal, listFolder, named } from '../projects/index.ts'
import { COARSE_TIME_MS } from '../projects/status.ts'
import type { Stored } from '../snapshots/stored.ts'

/** The types that `statfs` reports for NFS, SMB, Lustre, GPFS, Ceph and BeeGFS. Files there outlast their machine. */
const NETWORK_FILE_SYSTEMS = new Set([0x6969, 0xff534d42, 0xfe534d42, 0x0bd00bd0, 0x47504653, 0x00c36400, 0x19830326])

/** Returns the folder in which a trial's writes outside the project are. python/gradmesh_engine/files/overlay.py puts them there. */
export function overlayOf(journal: Journal): string {
  return join(dirname(journal.path), 'outside')
}

/** @param root - the private folder's root, below which the new files next to the project are */
export async function findOutside(journal: Journal, root: string, { onlyPrivate = false } = {}): Promise<Stored[]> {
  const found = new Map<string, Stored>()
  const add = (file: string, entry: Entry, since: number): void => {
    const path = join('outside', file.slice([root, overlayOf(journal)].find(top => file.startsWith(`${top}/`))?.length))
    // An absolute link would lead to something else on the user's machine.
    const travels = entry.type === 'file' || (entry.type === 'link' && !isAbsolute(entry.target!))
    if (travels && hasChangedSince(file, since)) found.set(file, { entry: { ...entry, path }, file, offset: 0 })
  }
  // A folder may have been filled under another name, at any time since the first record.
  const [since = 0] = journal.named.values()
  for (const file of journal.named.keys()) {
    const entry = onlyPrivate && !file.startsWith(`${overlayOf(journal)}/`) ? undefined : entryOf(file)
    if (entry === undefined || !returnsFromOutside(journal, file)) continue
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

/** @param file - a path that exists */
export function returnsFromOutside(journal: Journal, file: string): boolean {
  if (!journal.named.has(file) || !isResult(file)) return false
  return file.startsWith(`${overlayOf(journal)}/`) || !NETWORK_FILE_SYSTEMS.has(statfsSync(dirname(file)).type >>> 0)
}

/** A script may open its data for writing, and only read it. */
export function hasChangedSince(file: string, time: number): boolean {
  return (lstatSync(file, { throwIfNoEntry: false })?.ctimeMs ?? 0) > time - COARSE_TIME_MS
}

function isResult(file: string): boolean {
  return !isPrivateName(basename(file)) && !isInCache(file)
}

/** Programs mark their caches with this file, as backup tools expect. */
export function isInCache(path: string): boolean {
  return path !== '/' && (existsSync(join(path, 'CACHEDIR.TAG')) || isInCache(dirname(path)))
}
