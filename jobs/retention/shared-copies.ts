// Decides which copies of shared files a node deletes. docs/train/retention.md states the same rules for users.
import { bytes, time } from '../../common/text/index.ts'
import type { RetentionSettings, SharedCopyStatus } from '../types.ts'
import { GRACE_PERIOD_MS } from './rules.ts'

/** A job whose script has a mistake is deleted at once. Its copies wait this long for the corrected one. */
const ORPHAN_AGE_MS = 3_600_000

export interface KeptCopy extends SharedCopyStatus {
  isComplete: boolean
}

/**
 * Returns the copies to delete, each with the rule that deletes it.
 *
 * @param jobBytes - the size of the ended jobs on this node. Shared files get only the space that results leave.
 */
export function planCopyDeletions<Copy extends KeptCopy>(
  copies: readonly Copy[],
  { maxAgeMs, maxBytes }: RetentionSettings,
  jobBytes: number,
  now: number
): { copy: Copy; reason: string }[] {
  const newestFirst = copies.toSorted((a, b) => b.used - a.used)
  let size = jobBytes
  const reasonFor = (copy: Copy, newer: Copy[]): string | undefined => {
    const age = now - copy.used
    if (age > maxAgeMs) return `no job has used it for ${time(maxAgeMs)} (mesh retention --max-age)`
    if (age < GRACE_PERIOD_MS) return undefined
    if (copy.jobs.length === 0 && age > ORPHAN_AGE_MS) return 'its jobs have been deleted'
    if (newer.some(other => other.isComplete && other.path === copy.path && other.owner === copy.owner)) return 'there is a newer version'
    if (size + copy.bytes > maxBytes) return `ended jobs would take more than ${bytes(maxBytes)} with it (mesh retention --max-size)`
    size += copy.bytes
    return undefined
  }
  return newestFirst.flatMap((copy, index) => {
    const reason = copy.kept === undefined ? reasonFor(copy, newestFirst.slice(0, index)) : undefined
    return reason === undefined ? [] : [{ copy, reason }]
  })
}
