import { encode } from 'cborg'
import t from 'tap'
import { createRng, silentLogger } from '../../../common/index.ts'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import { type EndedUsage, includedIn, NO_TOTALS, withJobs } from '../../../jobs/usage/totals-core.ts'
import { UsageByPerson } from '../../../jobs/usage/usage.ts'
import { ManualClock } from '../../manual-clock.ts'

const seed = Number(process.env['SEED'] ?? 1)
t.comment(`SEED=${seed}`)

t.test('the totals of any number of jobs and people fit into a record, and know which jobs they include', async t => {
  const jobs = Array.from({ length: 3000 }, (_, i): EndedUsage => {
    return { job: i.toString(16).padStart(10, '0'), owner: String(i % 500).padEnd(64, 'x'), deviceMs: 1e10, finished: 2e12 + i }
  })
  const totals = withJobs(withJobs(NO_TOTALS, jobs.slice(0, 1500)), jobs.slice(1500))
  t.ok(encode(totals).length < 63 * 1024)
  t.equal(
    totals.people.reduce((sum, person) => sum + person.deviceMs, 0),
    3000 * 1e10
  )
  t.ok(jobs.every(includedIn([totals])))
  t.notOk(includedIn([totals])({ job: 'late', finished: 2e12 + 2500 }))
})

t.test('each job counts once, although nodes write at the same time, join without the record, and delete the jobs', async t => {
  const random = createRng(seed)
  const clock = new ManualClock()
  type Version = { key: string; payload: Uint8Array; sequence: number }
  const nodes: { usage: UsageByPerson; jobs: Map<string, LocalJob>; receive(version: Version): void }[] = []
  let sequence = 0
  const join = (jobs: Map<string, LocalJob>) => {
    let held: Version | undefined
    let listener = (_: Version) => {}
    const receive = (version: Version) => {
      if (version.sequence <= (held?.sequence ?? 0)) return
      held = version
      listener(version)
    }
    const records = {
      list: () => [],
      get: () => held,
      on: (_: string, callback: typeof listener) => {
        listener = callback
      },
      put: (_: string, key: string, payload: Uint8Array) => {
        const version = { key, payload, sequence: ++sequence }
        receive(version)
        for (const node of nodes) clock.setTimer(random.int(3000), () => node.receive(version))
      }
    }
    const usage = new UsageByPerson({ mesh: { name: 'mesh', records }, clock, logger: silentLogger, jobs } as never)
    usage.start()
    nodes.push({ usage, jobs, receive })
  }
  for (const _ of [1, 2, 3]) join(new Map())
  const expected = new Map<string, number>()
  for (let i = 1; i <= 200; i++) {
    const [owner, deviceMs] = [['alice', 'bob'][random.int(2)]!, 1000 * random.int(100)]
    expected.set(owner, (expected.get(owner) ?? 0) + deviceMs / 1000)
    const job = { record: { job: `j${i}`, owner }, result: { deviceMs, finished: i } } as LocalJob
    // Only some nodes can read a job.
    for (const node of nodes.filter((_, n) => n === i % 3 || random.int(2) === 0)) {
      node.jobs.set(`j${i}`, job)
      node.usage.ended(job)
      clock.setTimer(random.int(100_000), () => node.jobs.delete(`j${i}`))
    }
    if (i % 50 === 25) join(new Map([[`j${i}`, job]]))
    await clock.advance(random.int(10_000))
  }
  await clock.advance(300_000)
  for (const { usage } of nodes)
    t.same(
      new Map(
        usage
          .people()
          .map(({ owner, deviceSeconds }) => [owner, deviceSeconds])
          .sort() as never
      ),
      new Map([...expected].sort())
    )
})
