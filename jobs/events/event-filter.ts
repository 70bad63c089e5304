import type { JobEvent } from '../types.ts'

type LogEvent = Extract<JobEvent, { type: 'log' }>

/** An event together with its origin. */
export interface ReceivedEvent {
  event: JobEvent
  /** The peer id of the node that recorded it. */
  node: string
  /** When it was recorded, in milliseconds since 1970 by that node's clock. */
  time: number
  /** Whether it arrived as it happened, rather than from the node's history. */
  live: boolean
}

/**
 * Turns the merged journals of all nodes into one account of a job.
 *
 * Trainers report epochs, evaluations and checkpoints at least once: one that takes over cannot know how far its predecessor got. This
 * filter lets each of them through exactly once. It also ends a pause that no coordinator will end. During a partition the smaller side has
 * a coordinator of its own, which reports a pause and simply disappears when the partition heals.
 */
export class EventFilter {
  /** The most samples, duplicates included, that were reported for each epoch. */
  readonly #epochs = new Map<number, number>()
  /** The evaluations, checkpoints and tracebacks that were let through. */
  readonly #seen = new Set<string>()
  /** The lines so far of a traceback that each node is reporting. */
  readonly #tracebacks = new Map<string, LogEvent[]>()
  #state = ''
  #pause: { message: string; missing: string[]; time: number } | undefined
  #resumed = false
  #generation = 0

  /** Returns the events to show in place of `received`: usually the event itself, and nothing if it is a repeat. */
  accept(received: ReceivedEvent): JobEvent[] {
    const { event } = received
    if (event.type === 'log' && event.level === 'error' && event.printed === undefined) return this.#errorLine(event)
    const resumes = this.#endsPause(received)
    if (!this.#isNew(event, received.time)) return []
    if (!resumes || event.type === 'log') return [event]
    const running: JobEvent[] = [
      { type: 'resumed', job: event.job },
      { type: 'state', job: event.job, state: 'running' }
    ]
    const added = running.filter(made => this.#isNew(made, received.time))
    return event.type === 'generation' ? [event, ...added] : [...added, event]
  }

  /** Shows a traceback once, although all trainers may report it. Its lines arrive together, and only the last one is not indented. */
  #errorLine(event: LogEvent): LogEvent[] {
    const lines = [...(this.#tracebacks.get(event.node) ?? []), event]
    if (event.message === 'Traceback (most recent call last):' || (lines.length > 1 && event.message.startsWith(' '))) {
      this.#tracebacks.set(event.node, lines)
      return []
    }
    this.#tracebacks.delete(event.node)
    return lines.length === 1 || this.#isFirst(lines.map(line => line.message).join('\n')) ? lines : []
  }

  /** Whether an event proves that the job trains although it was reported as paused. */
  #endsPause({ event, node, time, live }: ReceivedEvent): boolean {
    const pause = this.#pause
    if (pause === undefined) return false
    if (event.type === 'generation') return event.generation > this.#generation && (live || time > pause.time)
    if (event.type !== 'metrics') return false
    // Steps from before the pause may arrive late or seem late by a wrong clock. A node that was said to be missing needs only one proof.
    const later = time > pause.time
    return pause.missing.includes(node) ? live || later : live && later
  }

  #isNew(event: JobEvent, time: number): boolean {
    switch (event.type) {
      case 'epoch': {
        // A higher count is a correction: trainers find the duplicates of a partition only after it has healed.
        const samples = event.committed + event.duplicated
        if (samples <= (this.#epochs.get(event.epoch) ?? -1)) return false
        this.#epochs.set(event.epoch, samples)
        return true
      }
      case 'evaluation':
        return this.#isFirst(`evaluation ${event.epoch} ${event.step} ${event.loss} ${event.worstLocalAccuracy}`)
      case 'checkpoint':
        return this.#isFirst(`checkpoint ${event.name}`)
      case 'generation':
        this.#generation = Math.max(this.#generation, event.generation)
        return true
      case 'paused': {
        const repeated = this.#pause?.message === event.message
        this.#pause = { message: event.message, missing: event.missing, time }
        this.#resumed = false
        return !repeated
      }
      case 'resumed': {
        const repeated = this.#resumed
        this.#pause = undefined
        this.#resumed = true
        return !repeated
      }
      case 'state': {
        const state = `${event.state} ${event.message ?? ''}`
        // A `paused` event precedes this one, so a pause that is not in force has already been disproved.
        if (event.state === 'paused' && this.#resumed) return false
        if (event.state !== 'paused') this.#pause = undefined
        const repeated = state === this.#state
        this.#state = state
        return !repeated
      }
      default:
        return true
    }
  }

  #isFirst(key: string): boolean {
    if (this.#seen.has(key)) return false
    this.#seen.add(key)
    return true
  }
}
