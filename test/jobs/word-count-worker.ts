// The worker of word-count.ts. It sends heartbeats, and does the work once the coordinator names it as the first of the initial workers.
import { randomUUID } from 'node:crypto'
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { type ProcessContext, serve } from '../../actors/index.ts'
import { Coordinator, Node, type WorkerInit, type WorkerNotice } from '../../jobs/index.ts'
import { wordCount } from './word-count.ts'

async function work(context: ProcessContext<WorkerInit>): Promise<void> {
  const { slot, folder } = context.argument
  const { job, spec, lines } = wordCount.records.decode(context.argument.job)
  const member = { trainer: randomUUID(), node: context.self, slot, endpoints: [] }
  const node = context.at(Node, context.self, { node: context.self })
  const notify = (notice: WorkerNotice) => node.call('notice', { job, slot, trainer: member.trainer, notice }, { deadline: 60_000 })
  const heartbeat = { member, generation: 0, ready: true, progress: { step: 0, epoch: 0, position: 0 } }
  for (; ; await sleep(100)) {
    // The coordinator may be moving, so a failed heartbeat is simply repeated.
    const reply = await context
      .at(Coordinator, job)
      .call('enrol', heartbeat)
      .catch(() => undefined)
    if (!spec.hold && reply?.founders?.[0] === member.trainer) break
  }
  const words = (await readFile(join(folder, 'input.txt'), 'utf8')).split(/\s+/).length
  await writeFile(join(folder, 'count.txt'), String(words))
  await notify({ type: 'events', events: [{ type: 'log', level: 'info', message: `counted ${words} words`, node: context.self }] })
  await notify({ type: 'files', names: ['count.txt'] })
  await notify({ type: 'finished', step: 1, samples: lines })
}

serve((context: ProcessContext<WorkerInit>) => ({
  create() {
    // The last call is cut off when the node stops this process, and any other failure shows as a job that does not end.
    work(context).catch(error => console.error(error.message))
    return null
  },
  calls: { leave: () => {} }
}))
