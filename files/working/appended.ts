/** Decides whether a job has only appended to a file. The audit hook says how the file was opened, and the content has the last word. */
import { dirname } from 'node:path'
import { type Base, type Gap, isSameRevision, type Local } from '../merge/plan-core.ts'
import { isSameContent } from '../projects/entry.ts'
import type { Journal } from '../projects/index.ts'
import { commonBytes, startsWith } from '../snapshots/compare.ts'
import type { Snapshot } from '../snapshots/snapshot.ts'
import type { Stored, Version } from '../snapshots/stored.ts'
import type { Inputs } from './inputs.ts'

/** Marks a version if no script on this node or another is known to have done more than append to its file. */
export function withAppendHint({ entry, file }: Stored, journal: Journal, snapshot: Snapshot): Version {
  const at = journal.appended.get(file)
  if (at === undefined || at > entry.bytes || entry.type !== 'file') return entry
  const saved = snapshot.files.get(entry.path)?.entry
  // The script may have removed a whole folder first.
  const isCleared = (path: string): boolean => path !== '/' && (journal.rewritten.has(path) || isCleared(dirname(path)))
  // Another trainer or another program may have removed the earlier file.
  const isRemoved = entry.path.startsWith('project/') && snapshot.files.has(entry.path.replace('project', 'deleted'))
  const isEmptied = at === 0 && saved === undefined && journal.given.has(file)
  const isRewritten = isCleared(file) || isRemoved || isEmptied || (saved !== undefined && !saved.appended && !saved.isResumed)
  return isRewritten ? entry : { ...entry, appended: { at, isNew: saved?.appended?.isNew ?? at === 0 } }
}

/**
 * Whether a file that is marked as appended still has its earlier bytes.
 *
 * @param at - where the job's own bytes begin on this node
 * @param saved - the job's latest version
 * @param hadSaved - whether this node has had that version. Otherwise its script has added other lines in place of those.
 */
export async function hasEarlierBytes(
  file: string,
  at: number,
  inputs: Inputs,
  saved: Stored | undefined,
  hadSaved: boolean
): Promise<boolean> {
  if (saved === undefined) return await inputs.isStartOf(file, at)
  const start = saved.entry.appended?.at ?? saved.entry.bytes
  if (hadSaved && (await commonBytes(file, saved, { position: at, start })) < saved.entry.bytes - start) return false
  if (start === at && (await startsWith(file, saved, at))) return true
  if (saved.entry.isResumed && hadSaved) return false
  // What precedes the job's lines differs between nodes if the file has not travelled, and may be from a third one.
  return (start !== at && inputs.bytesOf(file) !== at) || (await inputs.isStartOf(file, at))
}

/** Returns where the bytes belong that the ranks of other nodes have appended to a file to which this node's ranks append too. */
export async function gapOf(
  file: string,
  local: Local,
  base: Base | undefined,
  stored: Stored,
  journal: Journal
): Promise<Gap | undefined> {
  const [job, known, { appendedAt }] = [stored.entry, base?.version, local]
  if (appendedAt === undefined || local.type !== 'file' || job.type !== 'file') return undefined
  if (isSameRevision(known, job) || isSameContent(local, job)) return undefined
  // What precedes the job's lines differs between nodes if the file has not travelled.
  const first = job.appended?.at ?? 0
  const shift = job.appended === undefined || (known !== undefined && known.appended === undefined) ? 0 : appendedAt - first
  const moved = job.appended && known?.appended ? first - known.appended.at : 0
  const start = known === undefined ? job.appended?.at : known.bytes + moved
  if (start === undefined || start < first || start >= job.bytes || start + shift > local.bytes) return undefined
  const common = first + (await commonBytes(file, stored, { position: first + shift, start: first }))
  // Ranks that write a whole file again with the same content have not added that twice.
  const isRepeated = journal.rewritten.has(file) && common > start && common === Math.min(job.bytes, local.bytes - shift)
  return common < start || isRepeated ? undefined : { position: start + shift, start }
}
