import t from 'tap'
import { coordinatorStep } from '../../jobs/coordinator/core.ts'
import { SizedJob } from './sized/job.ts'

for (const strategy of ['allreduce', 'gossip'] as const) {
  t.test(`${strategy} with 12 GB on 8 nodes drops no healthy trainer, and regroups within 5 simulated seconds`, async t => {
    const job = new SizedJob(8, { strategy })
    job.add(8)
    job.add()
    if (strategy === 'allreduce') t.equal(job.generations, 2, 'one generation admits eight nodes')
    t.ok(job.loseRack().regroup < 5000)
    job.resume()
    job.end()
    t.same([...job.dropped], [])
  })
}

t.test('a coordinator that misses heartbeats is seen to drop healthy trainers', async t => {
  let isDeafUntil = 0
  const step: typeof coordinatorStep = (state, event, env) =>
    event.type === 'heartbeat' && event.member.node === 'n1' && env.now < isDeafUntil ? [] : coordinatorStep(state, event, env)
  const job = new SizedJob(3, { strategy: 'allreduce', step })
  isDeafUntil = job.add(3) + 15_000
  job.add(1)
  t.equal(job.dropped.size, 4)
})
