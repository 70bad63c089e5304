// Decides when a job gives up a device, and when it fails. After six crashes within a minute, or three without progress, a job avoids the
// device for a minute. If the device keeps failing, that time grows to 17 hours. The job also fails when every suitable device has refused
// it three times, for example because the data is missing.

/** This many exits of a trainer process count as one failure of its device. A node gives up a device after as many within a minute. */
const EXITS_PER_FAILURE = 6
/** How often each device may fail a job that makes no progress. A minute passes between failures, in which a full disk may be cleared. */
const MAX_FAILURES = 3
/** The limit for a job that has trained under an earlier coordinator, because the nodes that can run it may only be away. */
const MAX_FAILURES_AFTER_FAILOVER = 30

/** A device is given up for now after this many crashes without progress. */
const MAX_CRASHES = 3
/**
 * Heartbeats show a step a little before the one that crashed, and each time another. Crashes are therefore forgotten only when the job has
 * made progress for this long.
 */
const RECOVERED_AFTER_MS = 2000

/** The failures of a job's devices since the job last made progress. */
export interface Failures {
  /** The highest step that the job has reached. */
  furthest: number
  /** The exits of trainers since then, by slot. It is 0 for a slot that reached that step and has not failed. */
  ends: Map<string, number>
  /** The exits of trainers that had started, by slot, since the job last recovered from one. */
  crashes: Map<string, number>
  /** When the job first made progress after the latest crash. */
  recoveringSince: number | undefined
}

export function createFailures(): Failures {
  return { furthest: 0, ends: new Map(), crashes: new Map(), recoveringSince: undefined }
}

/** Records a trainer's step. Steps that are repeated after a checkpoint do not count as progress. */
export function recordProgress(f: Failures, slot: string, step: number, now: number): void {
  if (step > f.furthest) {
    f.furthest = step
    f.ends.clear()
    f.recoveringSince ??= now
    if (now - f.recoveringSince >= RECOVERED_AFTER_MS) f.crashes.clear()
  }
  if (step > 0 && step === f.furthest && !f.ends.has(slot)) f.ends.set(slot, 0)
}

/** Records that a trainer process exited by itself. Returns whether its device should be given up for now. */
export function recordExit(f: Failures, slot: string): boolean {
  const ends = (f.ends.get(slot) ?? 0) + 1
  f.ends.set(slot, ends)
  return ends >= EXITS_PER_FAILURE * MAX_FAILURES
}

/** Records that a trainer crashed. Returns whether its device should be given up for now, so that another one is tried. */
export function recordCrash(f: Failures, slot: string): boolean {
  const crashes = (f.crashes.get(slot) ?? 0) + 1
  f.crashes.set(slot, crashes)
  f.recoveringSince = undefined
  return crashes >= MAX_CRASHES
}

/**
 * Whether the job crashes wherever it runs. That is so if it has kept crashing on two devices, which are on two nodes if the mesh has
 * those. A job that gets no other device has twice as many attempts on its own.
 *
 * @param fit - the slots of the mesh that could run the job
 */
export function keepsCrashing({ crashes }: Failures, fit: readonly string[]): boolean {
  const countNodes = (slots: readonly string[]) => new Set(slots.map(slot => slot.slice(0, slot.indexOf('/')))).size
  const failed = fit.filter(slot => (crashes.get(slot) ?? 0) >= MAX_CRASHES)
  if (failed.some(slot => crashes.get(slot)! >= 2 * MAX_CRASHES)) return true
  return failed.length > 0 && failed.length >= Math.min(2, fit.length) && countNodes(failed) >= Math.min(2, countNodes(fit))
}

/** Returns the message of a job that {@link keepsCrashing}. */
export function crashMessage({ crashes, furthest }: Failures, cause: string): string {
  const times = [...crashes.values()].reduce((sum, count) => sum + count, 0)
  return `the job crashed ${times} times ${furthest === 0 ? 'near its start' : `soon after step ${furthest}`}: ${cause}`
}

/** Records that a device was given up for now, which counts as one whole failure. One that is `certain` to recur counts as all. */
export function recordGivenUp(f: Failures, slot: string, certain = false): void {
  const failures = Math.floor((f.ends.get(slot) ?? 0) / EXITS_PER_FAILURE) + (certain ? MAX_FAILURES_AFTER_FAILOVER : 1)
  f.ends.set(slot, failures * EXITS_PER_FAILURE)
}

/**
 * Whether the job should fail. That is so if every suitable device has failed it too often, and no slot that reached its highest step is
 * still without a failure. Such a slot may only be away.
 *
 * @param fit - the slots of the mesh that could run the job
 * @param afterFailover - whether the job has trained under an earlier coordinator
 */
export function allDevicesFailed(f: Failures, fit: readonly string[], afterFailover: boolean): boolean {
  const carried = [...f.ends.values()].includes(0)
  return fit.length > 0 && !carried && fit.every(slot => hasFailed(f, slot, afterFailover))
}

/** Whether a slot has failed the job too often. See {@link allDevicesFailed}. */
export function hasFailed(f: Failures, slot: string, afterFailover: boolean): boolean {
  const most = EXITS_PER_FAILURE * (afterFailover && f.furthest === 0 ? MAX_FAILURES_AFTER_FAILOVER : MAX_FAILURES)
  return (f.ends.get(slot) ?? 0) >= most
}
