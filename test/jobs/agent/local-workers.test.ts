// runs long
import { join } from 'node:path'
import t from 'tap'
import { DeadlineError } from '../../../common/index.ts'
import type { LocalWorker } from '../../../jobs/agent/local-job.ts'
import { LocalWorkers } from '../../../jobs/agent/local-workers.ts'
import { slotName } from '../../../jobs/coordinator/members.ts'
import type { TrainerInit } from '../../../training/job/trainer-actor.ts'
import { jobOf, localJob, training } from '../../training/job/jobs.ts'

t.test('a frozen worker may take long to hash its state, but one that does not freeze is killed', async t => {
  const job = localJob(jobOf(), join(t.testdir(), 'jobs'))
  t.teardown(() => job.journal.flush())
  const crashed: string[] = []
  const add = (slot: string, late: string) => {
    const call = async (method: string, _: unknown, __: string, { deadline }: { deadline: number }) => {
      // Deadlines grow with the machine's load, so the late call outlasts any of them.
      if (method === late && Number.isFinite(deadline)) throw new DeadlineError(`${method} takes too long`)
      return method === 'frozen' ? { trainer: slot } : undefined
    }
    const host = { ready: true, call, crash: (why: string) => crashed.push(`${slot}: ${why}`) } as unknown as LocalWorker['host']
    job.workers.set(slot, { slot, lease: undefined as never, trainer: slot, host })
  }
  add('large', 'frozen')
  add('stuck', 'freeze')
  const trainers = new LocalWorkers({ mesh: { peer: 'a' } } as ConstructorParameters<typeof LocalWorkers>[0])
  t.match(await trainers.freeze(job, 2), { trainers: [{ trainer: 'large' }] })
  t.same(crashed, ['stuck: it hung and was killed: it did not answer within 1.5 s when its group changed'])
})

t.test("workers listen on their node's interfaces, and announce its addresses with their own ports", async t => {
  const spawned: TrainerInit[] = []
  const mesh = {
    peer: 'a',
    alive: () => ['a'],
    capabilities: () => ({ devices: [{ id: 'cpu:0', kind: 'cpu', name: 'slow', providers: ['cpu'] }] }),
    host: { listening: () => ['/ip4/172.17.0.2/tcp/4001', '/ip4/127.0.0.1/tcp/4001'] }
  }
  const runtime = {
    leases: { lease: () => ({ release() {} }) },
    spawn: (_: unknown, _name: string, init: TrainerInit) => void spawned.push(init)
  }
  const files = { fetchInputs: async () => {} }
  const trainers = new LocalWorkers({
    mesh,
    runtime,
    files,
    closed: new AbortController().signal,
    announce: ['/ip4/203.0.113.7/tcp/4001']
  } as unknown as ConstructorParameters<typeof LocalWorkers>[0])
  const job = { record: jobOf(), kind: training, outline: {}, folder: '/', workers: new Map() } as unknown as Parameters<
    LocalWorkers['start']
  >[0]
  await trainers.start(job, slotName({ node: 'a', device: 'cpu:0' }), 'cpu:0')
  t.match(spawned[0], { listen: ['/ip4/172.17.0.2/tcp/0', '/ip4/127.0.0.1/tcp/0'], announce: ['/ip4/203.0.113.7/tcp/0'] })
})
