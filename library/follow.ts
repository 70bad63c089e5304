import type { JobEvent, NodeService } from '../actors/training/service-types.ts'
import { hash32, UnreachableError } from '../common/index.ts'

/** The node through which a job is followed. `service` is replaced if that node goes away. */
export interface JobSource {
  service: NodeService
}

export interface FollowInit {
  source: JobSource
  job: string
  /** Keep following until the job ends. @default true */
  live?: boolean
  /** Finds the node to fail over to. */
  next?(): Promise<NodeService | undefined>
  signal?: AbortSignal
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
        const key = seriesOf(event) ?? keyOf(event)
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
        const results = `mesh fetch ${job} --out FOLDER gets its results`
        throw new UnreachableError(`the node that was followed is gone; ${advice} follows it, and ${results}`, { cause: error })
      }
      source.service = other
    }
  }
}

/** Returns the name of the series for an event that is one of very many: a trainer's metrics, or the states of its progress bars. */
function seriesOf(event: JobEvent): string | undefined {
  if (event.type === 'metrics') return event.trainer
  return event.type === 'log' && event.printed?.isUnfinished ? event.node : undefined
}

/** Returns a 53-bit hash of the event that does not depend on the order of its fields, or on what a node calls the hosts. */
function keyOf(event: JobEvent): number {
  const fields = Object.entries(event).filter(([name]) => name !== 'host' && name !== 'hosts')
  const text = JSON.stringify(fields.sort(([a], [b]) => (a < b ? -1 : 1)))
  return hash32(text) * 2 ** 21 + (hash32(text, 1) >>> 11)
}
