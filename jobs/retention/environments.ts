// Decides which virtual environments a node deletes. docs/train/retention.md states the same rules for users.
import { bytes, time } from '../../common/text/index.ts'
import type { RetentionSettings } from '../types.ts'

export interface CachedEnvironment {
  folder: string
  /** The time of its last use, in milliseconds since 1970. It is undefined if the environment is not complete. */
  used: number | undefined
  bytes: number
}

/**
 * Returns the environments to delete, each with the rule that deletes it.
 *
 * @param otherBytes - the size of the ended jobs and shared files on this node. Environments get only the space that those leave.
 * @param inUseSince - an environment that has been used since this time is still in use
 */
export function planEnvironmentDeletions(
  environments: readonly CachedEnvironment[],
  { maxAgeMs, maxBytes }: RetentionSettings,
  otherBytes: number,
  { now, inUseSince }: { now: number; inUseSince: number }
): { folder: string; reason: string }[] {
  let size = otherBytes
  const reasonFor = (environment: CachedEnvironment): string | undefined => {
    if (environment.used === undefined) return 'its installation was interrupted'
    if (environment.used >= inUseSince) return undefined
    if (now - environment.used > maxAgeMs) return `no job has used it for ${time(maxAgeMs)} (mesh retention --max-age)`
    if (size + environment.bytes > maxBytes) return `ended jobs would take more than ${bytes(maxBytes)} with it (mesh retention --max-size)`
    size += environment.bytes
    return undefined
  }
  return environments
    .toSorted((a, b) => (b.used ?? 0) - (a.used ?? 0))
    .flatMap(environment => {
      const reason = reasonFor(environment)
      return reason === undefined ? [] : [{ folder: environment.folder, reason }]
    })
}
