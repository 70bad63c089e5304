import { UnreachableError } from '../common/index.ts'
import { EventCursor } from '../jobs/events/cursor.ts'
import type { JobEvent, NodeService } from '../node/service-types.ts'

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
 * Yields each of a job's events once, and fails over to another node if the current one goes away.
 *
 * @throws UnreachableError if the node is gone and there is no other
 */
export async function* followJob({ source, job, live, next, signal }: FollowInit): AsyncGenerator<JobEvent> {
  const cursor = new EventCursor()
  for (;;) {
    try {
      for await (const event of cursor.read(options => source.service.follow(job, { ...options, live, signal }))) {
        // The other events have a time only because the cursor has asked for it.
        const { time: _, ...untimed } = event
        yield event.type === 'metrics' || event.type === 'values' ? event : (untimed as JobEvent)
      }
      return
    } catch (error) {
      if (!(error instanceof UnreachableError) || signal?.aborted) throw error
      const other = await next?.()
      if (other === undefined) {
        const advice = `the job continues on the other nodes, or when that node restarts: mesh logs ${job}`
        const results = `mesh fetch ${job} --out runs/${job} gets its results`
        throw new UnreachableError(`the node that was followed is gone; ${advice} follows it, and ${results}`, { cause: error })
      }
      source.service = other
    }
  }
}
