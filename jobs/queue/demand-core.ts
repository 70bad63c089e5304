import { MAX_TRAINERS } from '../../common/index.ts'
import type { QueuedJob, QueueSlot } from './types.ts'

/**
 * Returns the number of devices with which no job would wait or run below its maximum, including those that actors and programs hold. A
 * job that waits for another job asks for none yet, and one without a maximum asks for {@link MAX_TRAINERS}.
 */
export function wantedDevices(jobs: readonly QueuedJob[], slots: readonly QueueSlot[]): number {
  const largestNode = Math.max(1, ...[...Map.groupBy(slots, slot => slot.node).values()].map(own => own.length))
  const wantedBy = ({ job, state, max, nodes, replica }: QueuedJob): number => {
    if (state !== 'ready') return slots.filter(slot => slot.holder === job).length
    // Such a job needs that many nodes, however few of their devices it uses.
    const most = Math.min(MAX_TRAINERS, nodes === undefined ? max : nodes.max * largestNode)
    return most - (most % (replica?.parts ?? 1))
  }
  return jobs.reduce((sum, job) => sum + wantedBy(job), slots.filter(slot => slot.aside).length)
}
