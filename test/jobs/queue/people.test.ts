import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { plan } from '../../../jobs/queue/plan-core.ts'
import type { QueuedJob } from '../../../jobs/queue/types.ts'
import { jobOf, ownerOf, SharedMesh, STEP, slotsOf } from './mesh.ts'

const MINUTE = 60_000

for (const [devices, work, priority] of [
  [1, Number.POSITIVE_INFINITY, 5],
  [1, 40_000, 5],
  [2, Number.POSITIVE_INFINITY, 5],
  [1, Number.POSITIVE_INFINITY, 4]
]) {
  t.test(
    `one job gets half of ${devices} devices against 10 older ones of another person (work ${work}, priority ${priority})`,
    async t => {
      const mesh = new SharedMesh(slotsOf([{}], devices), createRng('people'), 2)
      for (let i = 0; i < 10; i++) mesh.submit(`alice-${i}`, { priority }, work)
      mesh.run(5 * STEP)
      // Her jobs have waited long enough to gain priority.
      mesh.now += 25 * MINUTE
      mesh.submit('bob-0')
      mesh.run(10 * MINUTE)
      const share = mesh.used('bob-0') / (devices * 10 * MINUTE)
      t.ok(share > 0.4 && share < 0.6, `his share is ${share}`)
    }
  )
}

t.test('spare devices go to people in equal parts, and a higher priority still comes first', async t => {
  const elastic = (job: string, more = {}) => jobOf(job, { max: 99, owner: { name: ownerOf(job), usage: 0 }, ...more })
  const counts = (jobs: QueuedJob[], devices: number) => {
    const made = plan(jobs, slotsOf([{}], devices), 0)
    return jobs.map(({ job }) => made.jobs.get(job)!.slots.length)
  }
  t.same(
    counts(
      ['alice-0', 'alice-1', 'alice-2', 'bob-0'].map(job => elastic(job)),
      12
    ),
    [2, 2, 2, 6]
  )
  t.same(counts([elastic('alice-0', { priority: 6 }), elastic('alice-1', { priority: 6 }), elastic('bob-0')], 2), [1, 1, 0])
})
