import type { Mesh } from '../../mesh/index.ts'
import type { JobEvent } from '../types.ts'

/**
 * Returns an event whose text names hosts instead of peer ids. Fields that hold ids keep them. This is done when an event is read, not when
 * it is written, so that it also covers stored events.
 */
export function eventWithHostNames(event: JobEvent, mesh: Pick<Mesh, 'hostName' | 'withHostNames'>): JobEvent {
  if (event.type === 'generation') {
    const hosts = event.slots?.map(slot => mesh.hostName(slot.split('/')[0]!))
    return { ...event, ...(hosts && { hosts }), reason: mesh.withHostNames(event.reason) }
  }
  if (!('message' in event) || event.message === undefined) return event
  return { ...event, message: mesh.withHostNames(event.message), ...(event.type === 'log' && { host: mesh.hostName(event.node) }) }
}
