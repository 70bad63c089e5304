import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { plan } from '../../../jobs/queue/plan-core.ts'
import { freshAccount } from '../../../jobs/queue/types.ts'
import { gpuOf, jobOf, slotsOf } from './mesh.ts'

const seed = Number(process.env['SEED'] ?? 1)
t.comment(`SEED=${seed}`)

const sharded = (more = {}) => jobOf('j', { min: 2, max: Number.POSITIVE_INFINITY, replica: { parts: 2, oneNode: true }, ...more })
const begun = { account: { ...freshAccount(0), begun: true } }

t.test('a job with a split model gets whole replicas within its range or nothing, beside any other jobs', async t => {
  let placed = 0
  for (let round = 0; round < 400; round++) {
    const random = createRng(`${seed}/${round}`)
    const slots = slotsOf(Array(1 + random.int(4)).fill({}), 4).filter(() => random.int(4) > 0)
    const jobs = Array.from({ length: 1 + random.int(4) }, (_, i) => {
      const parts = 1 + random.int(3)
      const min = parts * (1 + random.int(2))
      const replica = parts === 1 ? undefined : { parts, oneNode: random.int(2) === 0 }
      return jobOf(`j${i}`, { min, max: min + random.int(6), replica, priority: random.int(3), ...(random.int(2) === 0 && begun) })
    })
    for (const slot of slots) if (random.int(2) === 0) slot.holder = jobs[random.int(jobs.length)]!.job
    const made = plan(jobs, slots, 0)
    const given = [...made.jobs.values()].flatMap(allocation => allocation.slots)
    if (new Set(given).size < given.length) t.fail(`round ${round}: a slot is allocated twice`)
    for (const { job, replica, min, max, account } of jobs) {
      const own = made.jobs.get(job)!.slots
      if (replica === undefined || own.length === 0) continue
      placed++
      const groups = [...Map.groupBy(own, name => replica.oneNode && name.split('/')[0]).values()]
      const isWhole = groups.every(group => group.length % replica.parts === 0)
      if (!isWhole || own.length > max || (own.length < min && !account.begun)) t.fail(`round ${round}: ${job} gets ${own}`)
    }
  }
  t.ok(placed > 100)
})

t.test('shards stay on the node that the job holds, and never mix a GPU with a CPU', async t => {
  for (const node of ['n0', 'n1', 'n2']) {
    const slots = slotsOf([{}, {}, {}], 2).map(slot => (slot.node === node || slot.device === 'cpu:0' ? { ...slot, holder: 'j' } : slot))
    const given = plan([sharded({ max: 2 })], slots, 0).jobs.get('j')!.slots
    t.same(given.sort(), [`${node}/cpu:0`, `${node}/cpu:1`])
  }
  const [cpu, other] = slotsOf([{}], 2)
  t.match(plan([sharded()], [cpu!, gpuOf(other!)], 0).jobs.get('j'), { runnable: false, waits: /each replica needs 2 devices of one node/ })
})

t.test('a job that has trained goes on with fewer replicas, but not with less than one', async t => {
  const job = sharded({ min: 4, ...begun })
  t.equal(plan([job], slotsOf([{}], 3), 0).jobs.get('j')!.slots.length, 2)
  t.same(plan([job], slotsOf([{}, {}]), 0).jobs.get('j')!.slots, [])
})
