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
  /** The node gives the input back if no worker has taken it after this long. */
  waitMs: number
}

/** Returns the error with which a node gives an input back. */
export function busyError(actor: string): Error {
  return shareDetails(Object.assign(new OverloadedError(`the workers of ${actor} are busy with other inputs`), { mapQueue: 'busy' }))
}

/** Returns the error for an input whose process has ended. */
export function crashError({ message }: Error, wasAlone: boolean): Error {
  return shareDetails(Object.assign(new OutcomeUnknownError(message), { mapQueue: wasAlone ? 'crashed-alone' : 'crashed-together' }))
}

/** Returns what the queue has noted on an error. */
export function verdictOf(error: Error): 'busy' | 'crashed-alone' | 'crashed-together' | undefined {
  return Reflect.get(error, 'mapQueue')
}
