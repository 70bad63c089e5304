/**
 * Cuts the logs outside the project back when a job returns to a checkpoint, so that the repeated steps add no row twice. The record
 * `undo/logs/PATH` of a snapshot has a log's lengths, because the next main trainer may be on another machine with the same disk.
 * python/gradmesh_engine/files/logs.py finds the logs.
 */
import { createReadStream, createWriteStream, mkdirSync } from 'node:fs'
import { truncate } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { isDeepStrictEqual } from 'node:util'
import { entryOf } from '../projects/index.ts'
import { quickDigestOf } from '../projects/status.ts'
import type { LogLengths } from '../snapshots/stored.ts'
import type { Checkout } from './checkout.ts'
import { isInCache } from './outside.ts'
import { REMEMBERED_CHECKPOINTS } from './undo-log.ts'
import type { Change } from './written-files.ts'

const PREFIX = 'undo/logs/'
/** A script may begin a new log in every step. */
const MAX_LOGS = 256

function recordedIn({ snapshot }: Checkout): Map<string, LogLengths> {
  const records = [...snapshot.files].filter(([name]) => name.startsWith(PREFIX))
  return new Map(records.map(([name, { entry }]) => [Buffer.from(name.slice(PREFIX.length), 'base64url').toString(), entry.lengths!]))
}

function logsOf(checkout: Checkout): Map<string, LogLengths> {
  const { extended, unextended, contested } = checkout.journal
  const logs = recordedIn(checkout)
  for (const [file, until] of unextended) {
    if (!logs.has(file) && logs.size < MAX_LOGS && !isInCache(file)) logs.set(file, { first: [until, extended.get(file)!], at: [] })
    if (logs.has(file) && contested.has(file)) logs.set(file, { ...logs.get(file)!, isContested: true })
  }
  return logs
}

/** Returns the records that have changed. @param checkpoint - the step of a checkpoint that is being written */
export function logRecordsFor(checkout: Checkout, checkpoint?: number): Change[] {
  const recorded = recordedIn(checkout)
  return [...logsOf(checkout)].flatMap(([file, known]) => {
    const lengths = { ...known }
    if (checkpoint !== undefined) {
      const bytes = entryOf(file)?.bytes ?? 0
      const earlier = known.at.filter(([step]) => step < checkpoint).slice(1 - REMEMBERED_CHECKPOINTS)
      lengths.at = [...earlier, [checkpoint, bytes, quickDigestOf(file, bytes) ?? '']]
    }
    const entry = { path: PREFIX + Buffer.from(file).toString('base64url'), type: 'folder' as const, bytes: 0, modified: 0, lengths }
    return isDeepStrictEqual(lengths, recorded.get(file)) ? [] : { entry, file: '', offset: 0, isText: false }
  })
}

/**
 * Gives the logs the lengths that they had after `step`.
 *
 * @param folder - gets the rows that are removed, because another program may have appended some of them
 * @returns the logs that it has cut, and those that keep their later rows because another program is known to write there
 */
export async function cutLogs(checkout: Checkout, step: number, folder: string): Promise<{ cut: string[]; kept: string[] }> {
  const done = { cut: [] as string[], kept: [] as string[] }
  for (const [file, { first, at, isContested }] of logsOf(checkout)) {
    const [, bytes, digest] = at.find(([other]) => other === step) ?? (step <= first[0] ? first : [])
    const entry = entryOf(file)
    if (bytes === undefined || entry?.type !== 'file' || entry.bytes <= bytes) continue
    // A log that has been rotated or written anew has other rows.
    if (digest && digest !== quickDigestOf(file, bytes)) continue
    done[isContested ? 'kept' : 'cut'].push(file)
    if (isContested) continue
    mkdirSync(folder, { recursive: true })
    await pipeline(createReadStream(file, { start: bytes }), createWriteStream(join(folder, basename(file)), { flags: 'a' }))
    await truncate(file, bytes)
  }
  return done
}
