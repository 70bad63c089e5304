import { causeOf } from '../../jobs/events/generation-cause.ts'
import { GroupView } from '../../jobs/events/group-view.ts'
import type { JobEvent } from '../../node/service-types.ts'
import type { JobLogLine, JobLogs } from '../api-types.ts'

const MAX_LINES = 2000

type Moment = Pick<JobLogLine, 'step' | 'time'>

/** The latest lines of a job's log, in two selections. */
export class JobLog {
  /** What every node and trainer has logged. */
  readonly all: JobLogs = { lines: [], total: 0 }
  /** What a terminal shows: the main trainer's output, the nodes' messages, and the changes of the trainers. */
  readonly main: JobLogs = { lines: [], total: 0 }
  readonly #group = new GroupView()

  addLine({ level, message, node, host, printed }: Extract<JobEvent, { type: 'log' }>, at: Moment): void {
    const line = { ...at, level, message, node, host }
    append(this.all, line)
    if (level === 'debug' || (printed !== undefined && !printed.isMain && !printed.isTraceback)) return
    append(this.main, line)
  }

  addGeneration(event: Extract<JobEvent, { type: 'generation' }>, at: Moment): void {
    const message = this.#group.observe(event)
    if (message !== undefined) append(this.main, { ...at, level: causeOf(event).lost > 0 ? 'warn' : 'info', message, node: '' })
  }
}

function append(log: JobLogs, line: JobLogLine): void {
  log.total++
  if (log.lines.push(line) > MAX_LINES) log.lines.shift()
}
