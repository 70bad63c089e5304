import t from 'tap'
import { wantedDevices } from '../../../jobs/queue/demand-core.ts'
import type { QueuedJob, QueueSlot } from '../../../jobs/queue/types.ts'

const slots = [{ holder: 'job' }, { holder: '', aside: true }, {}, {}].map(slot => ({ node: 'a', ...slot }) as QueueSlot)
const wanted = (...jobs: Partial<QueuedJob>[]) =>
  wantedDevices(
    jobs.map(job => ({ job: 'other', state: 'ready', ...job }) as QueuedJob),
    slots
  )

t.test("the demand is what the jobs could use, and an actor's device", async t => {
  t.equal(wanted(), 1)
  t.equal(wanted({ max: 6 }, { max: 2 }), 9)
  t.equal(wanted({ max: Number.POSITIVE_INFINITY }), 4097)
  t.equal(wanted({ max: 6, state: 'blocked' }, { job: 'job', max: 6, state: 'ending' }), 2)
  t.equal(wanted({ max: 7, replica: { parts: 3, oneNode: false } }), 7)
  t.equal(wanted({ max: 3, nodes: { min: 2, max: 3, devices: 1 } }), 13)
})
