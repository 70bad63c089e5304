import t from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { ended } from '../../../jobs/agent/completion.ts'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import type { JobCoordinator } from '../../../jobs/coordinator/coordinator.ts'
import type { Drains } from '../../../jobs/queue/drains.ts'
import { JobQueue, type JobQueueInit } from '../../../jobs/queue/job-queue.ts'
import { freshAccount, holderOf } from '../../../jobs/queue/types.ts'
import { jobOf, localJob, tableOf } from '../../training/job/jobs.ts'

const drains = new Map() as unknown as Drains

t.test('a job whose actor knows that it has ended is not trained again, and its result is published again', async t => {
  const job = localJob(jobOf(), t.testdir())
  job.coordinator = {
    trainers: [],
    usage: { slots: [], counted: 0, begun: false, ineligible: [], refused: [] }
  } as unknown as JobCoordinator
  const result = ended('done', '')
  const told = Promise.withResolvers<unknown[]>()
  const queue = new JobQueue({
    drains,
    mesh: { alive: () => [], records: { on: () => () => {}, put: () => told.reject(new Error('it was booked as one that runs')) } },
    runtime: { at: () => ({ call: async () => ({ n: 9, account: freshAccount(0), result }) }) },
    logger: silentLogger,
    jobs: tableOf(job),
    completion: { conclude: async (...parameters: unknown[]) => told.resolve(parameters) }
  } as unknown as JobQueueInit)
  queue.maintain(job)
  t.same(await told.promise, [job, result])
})

t.test('a job keeps the devices whose trainers its coordinator does not know yet, but not those that it has released', async t => {
  const job = localJob(jobOf({ trainers: 'all' }), t.testdir())
  const capabilities = { devices: [{ id: 'cpu:0', kind: 'cpu', providers: ['cpu'] }], held: { 'cpu:0': holderOf(job.record.job) } }
  const share = (trainers: unknown[] | undefined) => {
    job.coordinator = { trainers, usage: { slots: [], counted: 0, begun: false, ineligible: [], refused: [] } } as unknown as JobCoordinator
    const queue = new JobQueue({
      drains,
      mesh: { alive: () => ['a'], capabilities: () => capabilities, records: { on: () => () => {} } },
      jobs: tableOf(job)
    } as unknown as JobQueueInit)
    return queue.share(job).slots
  }
  t.same(share(undefined), [{ node: 'a', device: 'cpu:0', free: false, isOwn: true }])
  t.same(share([]), [])
})

/** Creates a node with four devices that coordinates these jobs. Each job is given with the devices that it holds. */
function nodeOf(folder: string, ...given: [Parameters<typeof jobOf>[0], number[]][]) {
  const held: Record<string, string> = {}
  const jobs = given.map(([spec, devices], i) => {
    const job = localJob({ ...jobOf(spec), job: `job${i}`, submitted: Date.now() + i }, folder)
    const begun = devices.length > 0
    job.coordinator = { trainers: [], usage: { slots: devices.map(d => `a/cpu:${d}`), begun, refused: [] } } as unknown as JobCoordinator
    job.usage = { n: 1, account: { ...freshAccount(Date.now()), phase: begun ? 'running' : 'waiting' } }
    for (const device of devices) held[`cpu:${device}`] = holderOf(job.record.job)
    return job
  })
  const devices = [0, 1, 2, 3].map(i => ({ id: `cpu:${i}`, kind: 'cpu', providers: ['cpu'] }))
  const queue = new JobQueue({
    drains,
    mesh: { alive: () => ['a'], capabilities: () => ({ devices, held }), records: { on: () => () => {} } },
    jobs: tableOf(...jobs)
  } as unknown as JobQueueInit)
  queue.slots()
  const shareOf = (job: LocalJob) => queue.share(job).slots.map(({ device }) => Number(device.slice(-1)))
  return { jobs, shares: () => jobs.map(job => shareOf(job).sort()) }
}

t.test('a job that releases a device for another job does not take a free one while its trainer exits', async t => {
  const { jobs, shares } = nodeOf(t.testdir(), [{ trainers: { min: 2, max: 3 } }, [0, 1, 2]], [{ trainers: 2 }, []])
  jobs[0]!.coordinator!.usage.slots.pop()
  t.same(shares().map(String), ['0,1', '2,3'])
})

t.test("one job yields to an urgent job and the other keeps its devices, also while the first one's trainers exit", async t => {
  const folder = t.testdir()
  for (const first of [0, 2]) {
    for (const ending of [false, true]) {
      const stays = [first, first + 1]
      const { jobs, shares } = nodeOf(
        folder,
        [{ trainers: 2 }, stays],
        [{ trainers: 2 }, [2 - first, 3 - first]],
        [{ trainers: 1, priority: 9 }, []]
      )
      if (ending) jobs[1]!.coordinator!.usage.slots.length = 0
      const [kept, left, urgent] = shares()
      t.same([kept, left, urgent!.length], [stays, [], 1])
    }
  }
})

t.test('a job that arrives right after a plan was made gets its devices, or the reason why it waits', async t => {
  const folder = t.testdir()
  const jobs = tableOf()
  const capabilities = { devices: [{ id: 'cpu:0', kind: 'cpu', providers: ['cpu'] }] }
  const queue = new JobQueue({
    drains,
    mesh: { alive: () => ['a'], capabilities: () => capabilities, records: { get: () => undefined } },
    jobs
  } as unknown as JobQueueInit)
  const shareOfNew = (trainers: number) => {
    const job = localJob({ ...jobOf({ trainers }), job: `job${trainers}` }, folder)
    // A submission makes a plan for its forecast.
    queue.forecast(job.scheduling)
    jobs.set(job.record.job, job)
    queue.discover(job)
    return queue.share(job)
  }
  t.match(shareOfNew(2).waits, 'waits for 2 devices: this mesh has 1')
  t.same(shareOfNew(1).slots, [{ node: 'a', device: 'cpu:0', free: true }])
})

t.test("a submission's forecast counts a node that has joined right after a plan was made", async t => {
  t.capture(performance, 'now', () => 0)
  const { scheduling } = localJob(jobOf({ trainers: 2 }), t.testdir())
  const capabilities = { devices: [{ id: 'cpu:0', kind: 'cpu', providers: ['cpu'] }] }
  const alive = ['a']
  const mesh = { alive: () => alive, capabilities: () => capabilities }
  const queue = new JobQueue({ drains, mesh, jobs: tableOf() } as unknown as JobQueueInit)
  t.equal(queue.forecast(scheduling).all.length, 1)
  alive.push('b')
  t.equal(queue.forecast(scheduling).slots.length, 2)
})

t.test('a node plans when an input has changed, and otherwise once a second', async t => {
  let now = 0
  t.capture(performance, 'now', () => now)
  const job = localJob(jobOf({ trainers: 'all' }), t.testdir())
  const capabilities = { devices: [{ id: 'cpu:0', kind: 'cpu', providers: ['cpu'] }] }
  const alive = ['a']
  const mesh = { alive: () => alive, capabilities: () => capabilities }
  const queue = new JobQueue({ drains, mesh, jobs: tableOf(job) } as unknown as JobQueueInit)
  const tick = () => {
    now += 100
    return queue.share(job)
  }
  t.equal(new Set(Array.from({ length: 25 }, tick)).size, 3)
  alive.push('b')
  t.equal(tick().slots.length, 2)
})
