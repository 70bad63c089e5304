import type { JobEvent } from '../types.ts'
import { causeOf } from './generation-cause.ts'

/** Returns the event that reports a job's trainers. It has their slots, because the mesh forgets where a trainer has run. */
export function generationEvent(
  job: string,
  generation: number,
  members: readonly { trainer: string; slot: string }[],
  reason: string
): JobEvent {
  return {
    type: 'generation',
    job,
    generation,
    members: members.map(m => m.trainer),
    slots: members.map(m => m.slot),
    reason,
    cause: causeOf({ reason })
  }
}
