/**
 * Decides how a folder gets a job's files. It is a three-way merge: the base of a path says what the folder and the job had there when they
 * last agreed, and so which of them has changed it since.
 *
 * Each `Winner` has these uses:
 *
 * - `newer`: a follower, or a rank of `mesh run`.
 * - `job`: a restart, a trainer that joins, and a follower that has just run the same step as the main trainer. A restarted trainer learns
 *   from the journal which files came from a snapshot, so no clock decides what it deletes.
 * - `local`: `GRADMESH_CHECKPOINT_DIR` at a barrier, and the results of earlier jobs.
 * - `user`: a delivery.
 */
import { isSameContent, isSameTime, parentsOf, type Status } from '../projects/entry.ts'
import type { Version } from '../snapshots/stored.ts'

export interface Base {
  local: Status
  /** It is absent if the file is not from the job, but the job may replace it. */
  version?: Version | undefined
  /** It is set if a delivery has added the job's bytes to a file. `at` is where they begin, unless somebody has written between them. */
  added?: { at?: number | undefined } | undefined
}

/** The job's bytes from `start` on are missing at `position` in a local file. */
export interface Gap {
  position: number
  start: number
}

/** What is at a path now. */
export interface Local extends Status {
  /** How many of its first bytes equal the job's, if they have been compared. */
  commonBytes?: number | undefined
  /** The mode that the job's version gets here if it has none. */
  defaultMode?: number | undefined
  /** The names in a folder where the job has none. */
  children?: string[]
  /** The size that a file had here before the job appended to it. */
  appendedAt?: number | undefined
  /** It is set if a script has the file open or mapped. Unless it is `unfinished`, the script can go on with another content. */
  open?: 'log' | 'database' | 'unfinished' | undefined
  /** It is set for a version of the job that has no base, as after an interrupted delivery. */
  isUnrecorded?: boolean
  /** It is set for a file of which nothing may stay, not even what precedes the job's lines. */
  isDiscarded?: boolean
  /** It is set if this node's ranks and those of others have both appended. What the others have added belongs at `position`. */
  gap?: Gap | undefined
  /** Whether a text ends in the middle of a line. */
  lacksNewline?: boolean
}

/**
 * Who wins if a path has changed in the folder. `job` undoes every local change. `user` is like `local`, but it also joins what both sides
 * have appended, and backs up what is not from the job.
 *
 * `newer` is for private folders only. It lets the later of two writes win, as on a shared disk. If two ranks write one file between the
 * same two snapshots, nothing but the times tells their order. What they have appended is joined.
 */
export type Winner = 'job' | 'newer' | 'local' | 'user'

export type Step =
  /** The folder equals the job, which becomes the base. */
  | { type: 'record' }
  | { type: 'keep'; conflict?: 'changed' | 'open' | 'unseen' }
  | { type: 'remove'; backsUp: boolean; isRecursive?: true }
  /** Takes back the bytes that the job has added. */
  | { type: 'truncate'; bytes: number }
  | { type: 'replace'; backsUp: boolean }
  /** Writes the job's bytes from `start` to `position` in the same inode, which a script may have open. */
  | { type: 'overwrite'; position: number; start: number }
  /** Puts the job's new bytes before those that the script has appended since, while it may be appending more. */
  | ({ type: 'insert' } & Gap)
  /** Adds the job's new lines after whatever the file has. */
  | { type: 'append' }

export type Action = Step & { path: string }

/**
 * Returns the actions for the paths of `job`, where undefined means that the job has nothing there. Removals come first, innermost first, and
 * then the others, outermost first.
 */
export function plan(
  base: ReadonlyMap<string, Base | undefined>,
  job: ReadonlyMap<string, Version | undefined>,
  local: ReadonlyMap<string, Local | undefined>,
  winner: Winner
): Action[] {
  const removals: Action[] = []
  const others: Action[] = []
  const removed = new Set<string>()
  for (const path of [...job.keys()].sort().reverse()) {
    const [known, wanted, found] = [base.get(path), job.get(path), local.get(path)]
    const step = wanted === undefined ? removal(known, found, winner) : update(known, wanted, found, winner)
    const isInTheWay = step.type === 'replace' && found !== undefined && (found.type === 'folder') !== (wanted!.type === 'folder')
    if (step.type !== 'remove' && !isInTheWay) {
      others.push({ ...step, path })
      continue
    }
    const isRecursive = isInTheWay && winner === 'job'
    if (!isRecursive && found!.children?.some(name => !removed.has(`${path}/${name}`))) {
      others.push({ type: 'keep', path, ...(isInTheWay && { conflict: 'changed' }) })
      continue
    }
    removed.add(path)
    removals.push({ type: 'remove', path, backsUp: needsBackup(known, found!, winner), ...(isRecursive && { isRecursive }) })
    if (isInTheWay) others.push({ type: 'replace', path, backsUp: false })
  }
  return [...removals, ...withoutBlocked(others.reverse(), local)]
}

/** Nothing can be put below a file that stays. */
function withoutBlocked(actions: Action[], local: ReadonlyMap<string, Local | undefined>): Action[] {
  const files = new Set(actions.flatMap(({ type, path }) => (type === 'keep' && local.get(path)?.type === 'file' ? path : [])))
  const isBlocked = ({ type, path }: Action): boolean => type === 'replace' && parentsOf(path).some(parent => files.has(parent))
  return actions.map(action => (isBlocked(action) ? { type: 'keep', path: action.path, conflict: 'changed' } : action))
}

export function isSameRevision(a: Version | undefined, b: Version | undefined): boolean {
  // A folder has no content, and its time changes with its files.
  if (a?.type === 'folder' && b?.type === 'folder') return a.mode === b.mode
  return isSameContent(a, b) && (a!.revision === undefined || b!.revision === undefined || a!.revision === b!.revision)
}

/** Whether a local file has a version. What precedes the appended bytes may differ between nodes. */
export function holds(base: Base | undefined, job: Version, local: Local): boolean {
  const lacksLink = job.inode !== undefined && base !== undefined && base.version?.inode !== job.inode
  if (lacksLink || lacksMode(base, job, local)) return false
  if (local.type !== 'file') return isSameContent(local, job)
  if (local.commonBytes !== undefined) return local.commonBytes === job.bytes && local.bytes === job.bytes
  const shift = job.appended === undefined ? 0 : job.appended.at - (local.appendedAt ?? job.appended.at)
  if (!isSameContent(local, base?.local))
    return isSameContent(shift === 0 ? local : { ...local, bytes: local.bytes + shift, digest: undefined }, job)
  // A delivery changes the paths in a text, and so its size.
  return isSameRevision(base!.version, job) && (local.bytes + shift === job.bytes || job.paths !== undefined)
}

/** A copy that was given a mode counts as having it, because some file systems have no modes. */
function lacksMode(base: Base | undefined, job: Version, local: Local): boolean {
  const wasGiven = base?.version !== undefined && job.mode === base.version.mode && local.mode === base.local.mode
  return local.mode !== undefined && (job.mode ?? local.defaultMode ?? local.mode) !== local.mode && !wasGiven
}

function removal(base: Base | undefined, local: Local | undefined, winner: Winner): Step {
  if (local === undefined) return { type: 'record' }
  if (winner !== 'job' && !isSameContent(local, base?.local)) return { type: 'keep', conflict: 'changed' }
  if (base?.added === undefined || base.added.at === 0) return { type: 'remove', backsUp: needsBackup(base, local, winner) }
  return base.added.at === undefined ? { type: 'keep' } : { type: 'truncate', bytes: base.added.at }
}

function update(base: Base | undefined, job: Version, local: Local | undefined, winner: Winner): Step {
  const isKnown = winner !== 'job' && isSameRevision(base?.version, job)
  if (local === undefined)
    return isKnown || (winner === 'local' && base !== undefined) ? { type: 'keep' } : { type: 'replace', backsUp: false }
  if (local.isDiscarded) return { type: 'replace', backsUp: false }
  // A link that is not the job's leads to the place where its owner wants that folder.
  const isOthersLink = local.type === 'link' && base?.version?.type !== 'link' && (winner !== 'job' || isSameContent(local, base?.local))
  if (job.type === 'folder' && isOthersLink) return { type: 'keep' }
  if (winner === 'user') return delivery(base, job, local)
  if (winner === 'newer' && local.gap !== undefined) return { type: 'insert', ...local.gap }
  if (holds(base, job, local)) return { type: 'record' }
  if (isKnown) return { type: 'keep' }

  const areFiles = local.type === 'file' && job.type === 'file'
  // A script that runs may be in the middle of a query.
  if (areFiles && (local.open === 'unfinished' || (local.open === 'database' && winner !== 'job')))
    return { type: 'keep', conflict: 'open' }
  if (local.commonBytes === local.bytes && local.open !== 'database')
    return { type: 'overwrite', position: local.bytes, start: local.bytes }
  const isOlder = (local.type === 'folder' && job.type === 'folder') || local.modified < job.modified || local.bytes === local.appendedAt
  const mayWrite = winner === 'job' || isSameContent(local, base?.local) || (winner === 'newer' && isOlder)
  if (!mayWrite) return { type: 'keep', conflict: 'changed' }
  if (areFiles && job.appended !== undefined && local.appendedAt !== undefined && local.appendedAt <= local.bytes)
    return { type: 'overwrite', position: local.appendedAt, start: job.appended.at }
  return areFiles && local.open !== undefined ? { type: 'overwrite', position: 0, start: 0 } : { type: 'replace', backsUp: false }
}

function delivery(base: Base | undefined, job: Version, local: Local): Step {
  if (job.isResumed) return { type: 'keep' }
  const isUnchanged = isSameContent(local, base?.local)
  // The job has written the delivered file whole, so it has removed that one before it began to append.
  const isMadeAgain = base?.version?.type === 'file' && base.version.appended === undefined && base.added === undefined
  if (job.appended !== undefined && local.type === 'file' && !local.isUnrecorded && !isMadeAgain) {
    if (job.isPartial && local.lacksNewline && base?.added === undefined) return { type: 'keep', conflict: 'unseen' }
    // A stored version without a revision may have the mark although the script has rewritten the file.
    const isRewritten = job.revision === undefined && local.bytes === job.appended.at && (local.commonBytes ?? local.bytes) < local.bytes
    if (!isRewritten || !isUnchanged) return { type: 'append' }
  }
  // The user may have changed the mode of a result.
  if (isUnchanged && isSameRevision(base!.version, job) && local.mode !== base!.local.mode) return { type: 'keep' }
  const backsUp = needsBackup(base, local, 'user')
  // A script that writes the same bytes again gives its result a new time. An equal file of the user's is not worth a backup.
  const lacksTime = isUnchanged && local.commonBytes !== undefined && !isSameTime(local.modified, job.modified) && !backsUp
  if (!lacksTime && holds(base, job, local))
    return isUnchanged && base?.version !== undefined && !backsUp ? { type: 'record' } : { type: 'keep' }
  if (local.isUnrecorded) return { type: 'replace', backsUp }
  if (!isUnchanged) return { type: 'keep', conflict: 'changed' }
  return job.isPartial && backsUp && local.bytes > 0 ? { type: 'keep', conflict: 'unseen' } : { type: 'replace', backsUp }
}

function needsBackup(base: Base | undefined, local: Local, winner: Winner): boolean {
  const isOfJob = base?.version !== undefined && isSameContent(local, base.local) && (base.added === undefined || base.added.at === 0)
  return winner === 'user' && local.type !== 'folder' && !isOfJob
}
