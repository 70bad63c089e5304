/** Remembers why machines do not train, so that a job's last lines can name those that never have. */
import { counted } from '../../common/text/index.ts'
import type { JobEvent } from '../types.ts'

const MAX_NAMED_NODES = 5

export const STILL_INSTALLING =
  'it had to install packages first; it finishes that for the next job, and --trainers N makes a job wait for N devices'

export const STARTED_LATE = 'the job had begun before its trainer started; --trainers N makes a job wait for N devices'

/** Returns the event that says why a node is not training. It is shown only if the node never does. */
export function idleEvent(node: string, reason: string): Extract<JobEvent, { type: 'log' }> {
  return { type: 'log', level: 'debug', message: `${node} has not trained, because ${reason}`, node, idleNode: node }
}

export class IdleNodes {
  readonly #messages = new Map<string, string>()
  readonly #trained = new Set<string>()

  observe(event: JobEvent): void {
    if (event.type === 'log' && event.idleNode !== undefined) {
      // Any other such event is the error with which a trainer has left.
      const start = event.level === 'debug' ? '' : `${event.host ?? event.node} has not trained: `
      // A node that tries again after an error starts late too, but the error says more.
      if (!(event.message.endsWith(STARTED_LATE) && this.#messages.has(event.idleNode)))
        this.#messages.set(event.idleNode, start + event.message)
    }
    if (event.type === 'generation') for (const slot of event.slots ?? []) this.#trained.add(slot.split('/')[0]!)
  }

  /** Returns a line for each machine that has not trained, if any other has. */
  lines(): string[] {
    const all = this.#trained.size === 0 ? [] : [...this.#messages].flatMap(([node, message]) => (this.#trained.has(node) ? [] : message))
    const rest = all.length - MAX_NAMED_NODES
    return [
      ...all.slice(0, MAX_NAMED_NODES),
      ...(rest > 0 ? [`neither ${rest === 1 ? 'has' : 'have'} ${counted(rest, 'more machine')}`] : [])
    ]
  }
}
