import { stripVTControlCharacters } from 'node:util'
import type { JobEvent, NodeService } from '../../node/service-types.ts'

/**
 * Yields the lines for which an event stands, if the job's log has left them out or cut them. They come from the trainer's file. Any other
 * event is yielded as it is, and so is one whose lines are gone with their node.
 *
 * @param isShown - whether the caller shows what the event's trainer prints
 */
export async function* withOmittedLines(
  service: Pick<NodeService, 'output'>,
  job: string,
  event: JobEvent,
  { isShown, signal }: { isShown(event: JobEvent): boolean; signal?: AbortSignal | undefined }
): AsyncGenerator<JobEvent> {
  if (event.type !== 'log' || event.printed?.omitted === undefined || !isShown(event)) return yield event
  const { omitted, ...printed } = event.printed
  const prefix = printed.rank === undefined ? '' : `[rank ${printed.rank}] `
  let rest = ''
  try {
    for await (const piece of service.output(job, { signal, range: { node: event.node, device: printed.device, ...omitted } })) {
      if (piece.type === 'warning') return yield event
      const lines = (rest + piece.text).split('\n')
      rest = lines.pop()!
      for (const text of lines)
        yield { ...event, level: 'info', message: prefix + stripVTControlCharacters(text), printed: { ...printed, text } }
    }
  } catch {
    signal?.throwIfAborted()
    // The event says where the lines are. Whoever follows the job notices that its node is gone.
    yield event
  }
}
