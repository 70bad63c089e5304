// Decides how many inputs one process of a deployed type runs at a time. Each further input needs a worker, which runs `create` again, and
// gains nothing if the process already computes all the time.

/** A measurement of a process. The times are totals since its start. */
export interface ProcessLoad {
  /** Resident memory before the first actor, its highest value since, and the limit. */
  baseBytes: number
  peakBytes: number
  limitBytes: number
  /** The number of actors in the process. */
  workers: number
  /** The time in which its event loop was not idle, and the CPU time of all its threads. */
  loopMs: number
  cpuMs: number
  elapsedMs: number
}

/** The rest of the limit is left for inputs that need more than the measured ones. */
const MEMORY_FRACTION = 0.85
/** A process that computes for more than this part of the time gets no further worker. */
const MAX_BUSY_FRACTION = 0.75
/** Up to this number, the inputs only double, because few of them say little about the memory of the others. */
const CAUTIOUS_INPUTS = 8

/**
 * Returns how many inputs a process may run. It is never less than `running`.
 *
 * @param running - the inputs that it has run between the two measurements
 * @param earlierBytes - the memory that it had needed before it got inputs of their kind
 */
export function allowedInputs(before: ProcessLoad, after: ProcessLoad, running: number, earlierBytes = after.baseBytes): number {
  const busyFraction = Math.max(after.loopMs - before.loopMs, after.cpuMs - before.cpuMs) / (after.elapsedMs - before.elapsedMs)
  if (!(busyFraction <= MAX_BUSY_FRACTION)) return running
  const fitting = (count: number, baseBytes: number) =>
    Math.floor((count * (MEMORY_FRACTION * after.limitBytes - baseBytes)) / Math.max(1, after.peakBytes - baseBytes))
  const allowed = Math.min(
    running < CAUTIOUS_INPUTS ? 2 * running : Math.ceil(running / busyFraction),
    // Existing workers cost nothing more, but their inputs do.
    Math.max(after.workers, fitting(after.workers, after.baseBytes)),
    fitting(running, earlierBytes)
  )
  return Math.max(running, allowed)
}
