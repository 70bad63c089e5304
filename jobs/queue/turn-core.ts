/**
 * Measures a job's turn, which lasts from when it gets devices until it releases them, and decides when the job can stop without losing
 * work. The job's coordinator publishes the result in the job's account, and the plan respects it (see pins-core.ts).
 *
 * `mesh run`, `mesh test` and `mesh predict` give up their devices right after a save, from their third save on. Each of their turns is at
 * least as long as all earlier ones together, so even a script that always starts from the beginning finishes.
 */
import type { Saving, Turn } from './types.ts'

/** A turn's useful work takes this many times as long as its overhead, so that taking turns wastes less than 5 % of the device time. */
const WORK_PER_OVERHEAD = 20
/** The time that the nodes need to pass a device from one job to the next. */
const HANDOVER_MS = 1000
/** A job that saves by itself may be stopped for this long after it has saved. */
const SAVED_WINDOW_MS = 15_000
/** The number of saves that tell a job's start from its interval between saves, even if the first only writes its settings. */
const MEASURED_SAVES = 3

export const FRESH_TURN: Turn = { state: 'saved', heldMs: 0, saves: [] }

/** What has happened to a job since its turn was last updated. */
export interface Observation {
  elapsedMs: number
  /** Whether the job has finished starting. A job with steps has then taken one. */
  isWorking: boolean
  /** Identifies the latest save of a job that saves by itself. */
  saveId?: number | undefined
  /** Whether a checkpoint that was requested now would fail. */
  cannotSave?: boolean
  /** Whether the job is already giving up devices. Its state then stays as it is, so that the plan does not change its mind. */
  isLeaving?: boolean
}

/** What a job's earlier turns have shown. */
export interface History {
  /** How long the job last took to save and stop. */
  stopMs: number
  /** The total length of its earlier turns. */
  ranMs: number
}

/** Returns the turn after an observation. */
export function advance(before: Turn, saving: Saving, seen: Observation, history: History): Turn {
  const turn = { ...before, heldMs: before.heldMs + seen.elapsedMs }
  if (seen.isWorking) turn.launchMs ??= turn.heldMs
  if (seen.saveId !== undefined && seen.saveId !== turn.saveId) {
    turn.saveId = seen.saveId
    turn.savedMs = turn.heldMs
    turn.saves = [...turn.saves, turn.heldMs].slice(0, MEASURED_SAVES)
  }
  const startMs = startCost(turn, saving)
  if (startMs !== undefined) {
    turn.lengthMs = startMs + WORK_PER_OVERHEAD * (startMs + history.stopMs + HANDOVER_MS)
    // A script may write files and yet begin from the start each time. It still ends if its turns keep doubling.
    if (saving === 'by itself') turn.lengthMs = Math.max(turn.lengthMs, history.ranMs)
  }
  if (!seen.isLeaving) turn.state = stateOf(turn, saving, seen)
  return turn
}

/** Returns how long the job has taken to start, once that is known. */
function startCost({ launchMs, saves }: Turn, saving: Saving): number | undefined {
  if (saving === 'on request' || launchMs === undefined) return launchMs
  if (saves.length < MEASURED_SAVES) return undefined
  // A script does not say when it has loaded, but loading delays its first saves.
  const [first, second, third] = saves as [number, number, number]
  const interval = third - second
  return Math.max(launchMs, Math.max(0, first - interval) + Math.max(0, second - first - interval))
}

function stateOf(
  { heldMs, launchMs, savedMs, lengthMs = Number.POSITIVE_INFINITY }: Turn,
  saving: Saving,
  seen: Observation
): Turn['state'] {
  if (launchMs === undefined) return 'saved'
  if (saving === 'on request') {
    if (seen.cannotSave) return 'unsaved'
    return heldMs >= lengthMs ? 'over' : 'saved'
  }
  if (savedMs === undefined || heldMs - savedMs > SAVED_WINDOW_MS) return 'unsaved'
  // The work since the last save would be lost, so it counts as overhead too.
  return savedMs >= lengthMs + WORK_PER_OVERHEAD * (heldMs - savedMs) ? 'over' : 'saved'
}
