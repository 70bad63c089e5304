import { causeOf } from '../../jobs/events/generation-cause.ts'
import { createView, observe } from '../../library/job-view.ts'
import { type JobEvent, restoreNaN } from '../../node/service-types.ts'
import type { JobLogLine, JobLogs } from '../api-types.ts'

const MAX_LINES = 2000

type Moment = Pick<JobLogLine, 'step' | 'time'>

/** The latest lines of a job's log, in two selections. Neither has the line of progress, which the charts replace. */
export class JobLog {
  /** What `mesh logs --all-trainers` shows, and the nodes' debugging messages. */
  readonly all: JobLogs = { lines: [], total: 0 }
  /** What `mesh logs` shows: the main trainer's output, the nodes' messages, and what has happened to the job. */
  readonly main: JobLogs = { lines: [], total: 0 }
  readonly #view = createView({ job: '', epochs: 0, epochSize: 0 })

  add(event: JobEvent, at: Moment): void {
    if (event.type === 'log') this.#addLine(event, at)
    else if (event.type === 'metrics') observe(this.#view, event)
    else this.#addChange(event, at)
  }

  #addChange(event: JobEvent, at: Moment): void {
    for (const { text } of observe(this.#view, restoreNaN(event))) {
      const line = { ...at, ...('step' in event && { step: event.step }), level: levelOf(event), message: text, node: '' }
      append(this.all, line)
      append(this.main, line)
    }
  }

  #addLine({ level, message, node, host, printed }: Extract<JobEvent, { type: 'log' }>, at: Moment): void {
    if (printed?.isUnfinished) return
    const line = { ...at, level, message, node, host }
    append(this.all, line)
    if (level === 'debug' || (printed !== undefined && !printed.isMain && !printed.isTraceback)) return
    append(this.main, line)
  }
}

function levelOf(event: JobEvent): JobLogLine['level'] {
  if (event.type === 'state' && event.state === 'failed') return 'error'
  return event.type === 'paused' || (event.type === 'generation' && causeOf(event).lost > 0) ? 'warn' : 'info'
}

function append(log: JobLogs, line: JobLogLine): void {
  log.total++
  if (log.lines.push(line) > MAX_LINES) log.lines.shift()
}
