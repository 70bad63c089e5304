/** Carries out the plan of plan-core.ts in a folder that a script or a user may be changing meanwhile. */
import { rm, rmdir } from 'node:fs/promises'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { childrenOf, ENTRIES_PER_TURN, type Entry, isSameVersion } from '../projects/index.ts'
import { endTurnIfDue } from '../projects/turns.ts'
import type { Stored } from '../snapshots/stored.ts'
import { type Action, type Base, type Local, plan, type Winner } from './plan-core.ts'

/** The job's files by their paths. A path without one is to be removed, and the other paths of the folder are left alone. */
export type JobFiles = ReadonlyMap<string, Stored | undefined>

export interface Observed {
  base: Base | undefined
  local: Local | undefined
}

export interface Target {
  fileOf(path: string): string
  entryOf(path: string): Entry | undefined
  /** Returns undefined for a path that must not be touched. */
  observe(path: string, stored: Stored | undefined): Promise<Observed | undefined>
  perform(action: Action, stored: Stored | undefined, observed: Observed): Promise<void>
}

export async function merge(target: Target, job: JobFiles, winner: Winner): Promise<void> {
  const isInTheWay = (path: string, { entry }: Stored): boolean => {
    const type = target.entryOf(path)?.type ?? entry.type
    return (type === 'folder') !== (entry.type === 'folder')
  }
  // A path below a link or a file can be observed only once that has made way for the job's folder.
  const first = [...job].filter(([path, stored]) => stored === undefined || isInTheWay(path, stored))
  await carryOut(target, new Map(first), winner, true)
  const done = new Set(first.flatMap(([path, stored]) => (stored?.entry.type === 'folder' ? [] : path)))
  await carryOut(target, new Map([...job].filter(([path]) => !done.has(path))), winner, true)
}

async function carryOut(target: Target, job: JobFiles, winner: Winner, mayPlanAgain: boolean): Promise<void> {
  const observed = await observeAll(target, job)
  const mapOf = <T>(select: (path: string) => T) => new Map(Array.from(observed.keys(), path => [path, select(path)]))
  const base = mapOf(path => observed.get(path)!.base)
  const local = mapOf(path => observed.get(path)!.local)
  const versions = mapOf(path => job.get(path)?.entry)
  for (const action of plan(base, versions, local, winner)) {
    const { path, type } = action
    const seen = observed.get(path)!
    await endTurnIfDue()
    // The actions before this one may have copied large files.
    const now = mayPlanAgain && type !== 'record' && type !== 'keep' ? target.entryOf(path) : seen.local
    if (now === seen.local || isSameVersion(now, seen.local)) await target.perform(action, job.get(path), seen)
    else await carryOut(target, new Map([[path, job.get(path)]]), winner, false)
    if (type === 'remove') observed.set(path, { base: undefined, local: undefined })
  }
}

async function observeAll(target: Target, job: JobFiles): Promise<Map<string, Observed>> {
  const observed = new Map<string, Observed>()
  for (const [i, path] of [...job.keys()].sort().entries()) {
    if ((i + 1) % ENTRIES_PER_TURN === 0) await nextTurn()
    const stored = job.get(path)
    const found = await target.observe(path, stored)
    if (found === undefined) continue
    if (found.local?.type === 'folder' && stored?.entry.type !== 'folder')
      found.local = { ...found.local, children: (await childrenOf(target.fileOf(path), job.size)).map(({ name }) => name) }
    observed.set(path, found)
  }
  return observed
}

/** Carries out a removal. A folder stays if it has just got a file. */
export async function removeEntry(file: string, { type }: Entry, { isRecursive = false }: { isRecursive?: boolean } = {}): Promise<void> {
  await (type === 'folder' && !isRecursive ? rmdir(file).catch(() => {}) : rm(file, { force: true, recursive: isRecursive }))
}
