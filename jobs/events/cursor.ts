import { hash32 } from '../../common/index.ts'
import type { FollowOptions, JobEvent } from '../types.ts'

type TimedEvent = JobEvent & { time?: number }

/** How far a series has been read: its latest time, and the number of its events since that time was first reached. */
interface Position {
  time: number
  count: number
}

/** `since` travels in a URL, so it names a limited number of nodes by the ends of their ids. The others send all of their events. */
const MAX_NODES = 256
const ID_CHARACTERS = 12

/**
 * Remembers which events of a job a reader has, so that it gets each one once although it connects again, perhaps to another node.
 *
 * Every node merges the journals in its own order, but keeps the order within each. So the events that come with every step need only one
 * position for each journal. The others are few, and some are derived by the node that is asked, so they are counted by their content.
 */
export class EventCursor {
  readonly #positions = new Map<string, Position>()
  readonly #counts = new Map<number, number>()

  /** Follows a job from this cursor on, and advances it. @param follow - opens a stream of the job's events with these options */
  async *read(follow: (options: FollowOptions) => AsyncIterable<TimedEvent>): AsyncGenerator<TimedEvent> {
    const toSkip = structuredClone(this.#positions)
    const received = new Map<number, number>()
    const since = [...toSkip].slice(0, MAX_NODES).map(([node, { time }]) => [node.slice(-ID_CHARACTERS), time])
    for await (const event of follow({ times: true, ...(since.length > 0 && { since: Object.fromEntries(since) }) })) {
      const series = seriesOf(event)
      if (series === undefined ? this.#count(event, received) : this.#advance(series, event.time ?? 0, toSkip)) yield event
    }
  }

  /** Returns whether the event is new. */
  #advance(series: string, time: number, toSkip: Map<string, Position>): boolean {
    const start = toSkip.get(series)
    // A later time ends the replay even if events are missing, as they are after a power cut.
    if (start !== undefined && time <= start.time && start.count > 0) {
      const hasReached = time === start.time || start.count < this.#positions.get(series)!.count
      if (hasReached) start.count--
      return false
    }
    toSkip.delete(series)
    const position = this.#positions.get(series)
    if (position === undefined || time > position.time) this.#positions.set(series, { time, count: 1 })
    else position.count++
    return true
  }

  /** Returns whether the event is new. */
  #count(event: JobEvent, received: Map<number, number>): boolean {
    const key = keyOf(event)
    const times = (received.get(key) ?? 0) + 1
    received.set(key, times)
    if (times <= (this.#counts.get(key) ?? 0)) return false
    this.#counts.set(key, times)
    return true
  }
}

/** Returns the node of an event that comes with every step. The metrics of early releases name only their trainer. */
function seriesOf(event: JobEvent): string | undefined {
  if (event.type === 'metrics') return event.node ?? event.trainer
  return event.type === 'values' || (event.type === 'log' && event.printed !== undefined) ? event.node : undefined
}

/** Returns a 53-bit hash of the event that does not depend on the order of its fields, or on what the node that is asked has added. */
function keyOf(event: JobEvent): number {
  const fields = Object.entries(event).filter(([name]) => !['host', 'hosts', 'time'].includes(name))
  const text = JSON.stringify(fields.sort(([a], [b]) => (a < b ? -1 : 1)))
  return hash32(text) * 2 ** 21 + (hash32(text, 1) >>> 11)
}
