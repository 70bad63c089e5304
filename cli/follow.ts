import { isFinal, type JobEvent, type JobStatus, type NodeService } from '../actors/training/service-types.ts'
import { hash32, UnreachableError } from '../common/index.ts'
import { createView, type JobView, observe, progressLine } from './terminal/job-view.ts'
import type { Output } from './terminal/output.ts'

/** The node through which a job is followed. `service` is replaced if that node goes away. */
export interface JobSource {
  service: NodeService
}

export interface FollowInit {
  source: JobSource
  job: string
  /** Keep following until the job ends. @default true */
  live?: boolean
  /** Finds another node on this machine to fail over to. */
  next?(): Promise<NodeService | undefined>
  signal?: AbortSignal
}

export interface ShowJobInit extends FollowInit {
  output: Output
  /** Replaces each event before it is used. */
  rewrite?(event: JobEvent): JobEvent
  /** Receives each event before it is shown. */
  onEvent?(event: JobEvent): void
}

/** Prints a job's events as they arrive, until the job ends. @returns the final view of the job */
export async function showJob({ output, rewrite, onEvent, ...init }: ShowJobInit): Promise<JobView> {
  const { source, job, signal } = init
  const status: JobStatus = await source.service.job(job, { signal })
  const { epochs, steps } = status.spec
  const view = createView({ job, epochs, ...(steps === undefined ? {} : { steps }), epochSize: status.epochSize })
  for await (const received of followJob(init)) {
    const event = rewrite?.(received) ?? received
    onEvent?.(event)
    output.record(event)
    const lines = observe(view, event)
    // Update the live line first, because it is redrawn below each printed line. The job's final state is printed below the live line.
    if (event.type === 'state' && isFinal(event.state)) output.endLive()
    else output.setLive(progressLine(view, output.columns - 1))
    for (const { text, live } of lines) if (live || !output.live) output.line(text)
  }
  output.endLive()
  return view
}

/**
 * Yields a job's events, and fails over to another node if the current one goes away. Every node replays all events, but in its own
 * order, so duplicates are skipped by counting how often each event has been yielded. A long job has millions of metrics events; these
 * are counted per trainer instead, which works because each trainer's metrics arrive in order.
 *
 * @throws UnreachableError if the node is gone and there is no other
 */
export async function* followJob({ source, job, live, next, signal }: FollowInit): AsyncGenerator<JobEvent> {
  const yielded = new Map<number | string, number>()
  for (;;) {
    const received = new Map<number | string, number>()
    try {
      for await (const event of source.service.follow(job, { live, signal })) {
        const key = event.type === 'metrics' ? event.trainer : keyOf(event)
        const times = (received.get(key) ?? 0) + 1
        received.set(key, times)
        if (times <= (yielded.get(key) ?? 0)) continue
        yielded.set(key, times)
        yield event
      }
      return
    } catch (error) {
      if (!(error instanceof UnreachableError) || signal?.aborted) throw error
      const other = await next?.()
      if (other === undefined) {
        const advice = `the job continues on the other nodes, or when that node restarts: mesh logs ${job}`
        throw new UnreachableError(`the node that was followed is gone; ${advice}`, { cause: error })
      }
      source.service = other
    }
  }
}

/** Returns a 53-bit hash of the event that does not depend on the order of its fields. */
function keyOf(event: JobEvent): number {
  const text = JSON.stringify(Object.entries(event).sort(([a], [b]) => (a < b ? -1 : 1)))
  return hash32(text) * 2 ** 21 + (hash32(text, 1) >>> 11)
}
