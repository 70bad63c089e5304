/** Tells whether a local file has changed, as Git's index does: by its size, times and inode, and by its content if those leave a doubt. */
import { createHash } from 'node:crypto'
import { closeSync, lstatSync, openSync, readSync } from 'node:fs'
import { type Entry, isSameVersion, type Status } from './entry.ts'
import { ifReachable } from './listing.ts'

/** A file or folder that was modified less than this long ago may change again without getting a new time. */
export const COARSE_TIME_MS = 2000
const SAMPLES = 4
const SAMPLE_BYTES = 2 ** 14
/** A digest covers all of a file up to this size, and evenly spaced samples of a larger one. */
export const MAX_DIGESTED_BYTES = SAMPLES * SAMPLE_BYTES

/** Completes a file's entry. It reads the file only if that may have changed since `known`. */
export function statusOf(file: string, entry: Entry, known?: Status): Status {
  const stamp = stampOf(file)
  if (entry.type !== 'file') return { ...entry, stamp }
  const isClean = isSameVersion(entry, known) && stamp === known!.stamp && !known!.isRacy
  const isRacy = Math.abs(Date.now() - entry.modified) < COARSE_TIME_MS
  return { ...entry, stamp, digest: isClean ? known!.digest : quickDigestOf(file, entry.bytes), ...(isRacy && { isRacy }) }
}

/** Returns a file's inode and change time, which no program can set. Each new hard link changes that time, so it then does not count. */
export function stampOf(file: string): string | undefined {
  const found = lstatSync(file, { bigint: true, throwIfNoEntry: false })
  return found && `${found.ino}-${found.nlink > 1 ? '' : found.ctimeNs}`
}

export function isSameStamp(a: string | undefined, b: string | undefined): boolean {
  return a !== undefined && b !== undefined && (a.startsWith(b) || b.startsWith(a))
}

/** Returns up to `bytes` of a file from `position`, or undefined if it cannot be opened. */
export function readPart(file: string, bytes: number, position = 0): Buffer | undefined {
  const descriptor = ifReachable(() => openSync(file, 'r'))
  if (descriptor === undefined) return undefined
  try {
    const part = Buffer.allocUnsafe(bytes)
    return part.subarray(0, readSync(descriptor, part, 0, bytes, position))
  } finally {
    closeSync(descriptor)
  }
}

/** Returns a digest of a file's first `bytes`, or undefined if it cannot be read. */
export function quickDigestOf(file: string, bytes: number): string | undefined {
  const sample = Buffer.allocUnsafe(bytes <= MAX_DIGESTED_BYTES ? bytes : SAMPLE_BYTES)
  const stride = (bytes - sample.length) / (SAMPLES - 1)
  const hash = createHash('sha256')
  let descriptor: number | undefined
  try {
    descriptor = openSync(file, 'r')
    for (let i = 0; i < (stride === 0 ? 1 : SAMPLES); i++)
      hash.update(sample.subarray(0, readSync(descriptor, sample, 0, sample.length, Math.round(i * stride))))
    return hash.digest('hex').slice(0, 16)
  } catch {
    // Whoever copies the file reports that.
    return undefined
  } finally {
    if (descriptor !== undefined) closeSync(descriptor)
  }
}
