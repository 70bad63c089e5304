/**
 * Small files are read and written with blocking calls. A file takes about ten calls, and each asynchronous one waits twice for a thread to
 * be scheduled, which takes milliseconds on a busy machine.
 */
import { setImmediate as nextTurn } from 'node:timers/promises'

/** A file of up to this size is small. */
export const SMALL_FILE_BYTES = 2 ** 16
const TURN_MS = 8
let turnEnd = 0

/** Lets other events run if the blocking calls have had their turn. */
export async function endTurnIfDue(): Promise<void> {
  if (performance.now() < turnEnd) return
  await nextTurn()
  turnEnd = performance.now() + TURN_MS
}
