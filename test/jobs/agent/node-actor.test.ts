import { setImmediate } from 'node:timers/promises'
import t from 'tap'
import { host } from '../../../actors/index.ts'
import { silentLogger } from '../../../common/index.ts'
import { nodeActor } from '../../../jobs/agent/node-actor.ts'

t.test("a request to start a worker that overtakes the job's record waits for it", async t => {
  const jobs = new Map<string, object>()
  const listeners = new Set<(record: { key: string }) => void>()
  const on = (_: string, listener: (record: { key: string }) => void) => {
    listeners.add(listener)
    return () => listeners.delete(listener)
  }
  const started: unknown[][] = []
  const agent = {
    mesh: { peer: 'a', records: { on } },
    runtime: { owner: () => 'a' },
    stopping: new AbortController().signal,
    jobs,
    workers: { start: async (job: object, slot: string) => void started.push([job, slot]) }
  }
  const arrive = async (key: string) => {
    await setImmediate()
    jobs.set(key, { record: { job: key, spec: {} } })
    for (const listener of listeners) listener({ key })
  }
  const node = host(nodeActor(agent as never), 'a', 'a', silentLogger)
  await Promise.all([node.call('start', { job: 'late', slot: 'a/cpu:0', device: 'cpu:0' }), arrive('other').then(() => arrive('late'))])
  t.same(started, [[jobs.get('late'), 'a/cpu:0']])
  t.equal(listeners.size, 0)
})
