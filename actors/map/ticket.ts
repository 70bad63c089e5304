// What the caller of a map and the queue of a node tell each other about an input.
import { OutcomeUnknownError, OverloadedError, shareDetails } from '../../common/index.ts'

/** Marks a call as the input of a map. */
export interface MapTicket {
  /** Tells the maps that share a node's workers apart. */
  id: string
  /** The deployed version that must compute the input, or '' for a registered type. */
  version: string
  /** Whether the input needs a process of its own. */
  isIsolated: boolean
  /** The node gives the input back if no worker has taken an input of its map for this long. */
  waitMs: number
}

/** What the queue notes on an error. */
export interface Verdict {
  mapQueue?: 'busy' | 'crashed-alone' | 'crashed-together'
  /** Whether the busy workers only run handlers that nobody waits for any more. */
  isStuck?: boolean
  /** Whether another input was in the process that has ended. */
  hadNeighbours?: boolean
}

/** Returns the error with which a node gives an input back. */
export function busyError(actor: string, isStuck: boolean): Error {
  const work = isStuck ? 'inputs that have timed out or were cancelled; let the method end when its signal aborts' : 'other inputs'
  return withVerdict(new OverloadedError(`the workers of ${actor} are busy with ${work}`), { mapQueue: 'busy', isStuck })
}

/** Returns the error for an input whose process has ended. @param wasAlone - whether the process had no other worker, not even an idle one */
export function crashError({ message }: Error, wasAlone: boolean, hadNeighbours: boolean): Error {
  return withVerdict(new OutcomeUnknownError(message), { mapQueue: wasAlone ? 'crashed-alone' : 'crashed-together', hadNeighbours })
}

export function verdictOf(error: Error): Verdict {
  return error as Verdict
}

function withVerdict(error: Error, verdict: Verdict): Error {
  return shareDetails(Object.assign(error, verdict))
}
