/**
 * Returns a function that passes events to `handle` one at a time. An event that is raised while another is being handled waits until that
 * one has finished. If `handle` throws, the waiting events are dropped.
 */
export function oneAtATime<Event>(handle: (event: Event) => void): (event: Event) => void {
  const events: Event[] = []
  return event => {
    if (events.push(event) > 1) return
    try {
      for (const next of events) handle(next)
    } finally {
      events.length = 0
    }
  }
}
