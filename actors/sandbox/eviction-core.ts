/** An activation that has no work, and loses nothing if it is passivated. */
export interface IdleActor {
  /** When its last turn ended, in monotonic milliseconds. */
  since: number
  /** The size of its encoded state. */
  bytes: number
}

/** Idle actors are passivated when a process uses this fraction of its memory limit. */
export const EVICT_ABOVE = 0.65
/** Above this fraction, all of them are. */
const EVICT_ALL_ABOVE = 0.85
/** A process may keep memory that it has freed, or use it for other things. States up to this fraction of the limit are not the cause. */
const KEPT_FRACTION = 0.01
/** Stands for the objects of an activation itself. */
const OVERHEAD_BYTES = 1024

/** Chooses the actors to passivate: by size, the half that was called least recently. The latest stays, because loading it takes memory too. */
export function chooseEvictions<T extends IdleActor>(idle: readonly T[], rss: number, limit: number): T[] {
  if (rss <= limit * EVICT_ABOVE) return []
  const candidates = idle.toSorted((a, b) => a.since - b.since).slice(0, -1)
  const total = candidates.reduce((sum, { bytes }) => sum + bytes + OVERHEAD_BYTES, 0)
  if (total <= limit * KEPT_FRACTION) return []
  if (rss > limit * EVICT_ALL_ABOVE) return candidates
  let freed = 0
  return candidates.filter(({ bytes }) => {
    const isNeeded = freed < total / 2
    freed += bytes + OVERHEAD_BYTES
    return isNeeded
  })
}
