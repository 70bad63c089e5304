/** Finds the nodes without which a job has begun, so that its last lines can name those that never train. */
import { idleEvent, STARTED_LATE } from '../events/idle-nodes.ts'
import type { JobEvent } from '../types.ts'
import type { CoordinatorState } from './state.ts'

export class LateNodes {
  readonly #reported = new Set<string>()

  /** Returns an event of the node `self` for each further node whose trainer is starting while others train. */
  find({ group, initial, starting }: CoordinatorState, self: string): JobEvent[] {
    if (starting.size === 0 || (group === undefined && initial === undefined)) return []
    const nodes = new Set([...starting.keys()].map(slot => slot.slice(0, slot.indexOf('/'))))
    const late = [...nodes].filter(node => !this.#reported.has(node))
    for (const node of late) this.#reported.add(node)
    return late.map(node => ({ ...idleEvent(node, STARTED_LATE), node: self }))
  }
}
