import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { plan } from '../../../jobs/queue/plan-core.ts'
import { freshAccount, type NodeLayout } from '../../../jobs/queue/types.ts'
import { jobOf, slotsOf } from './mesh.ts'

const seed = Number(process.env['SEED'] ?? 1)
t.comment(`SEED=${seed}`)

function withLayout(name: string, nodes: NodeLayout, more = {}) {
  const each = nodes.devices === 'all' ? 1 : nodes.devices
  return jobOf(name, { nodes, min: nodes.min * each, max: Number.POSITIVE_INFINITY, ...more })
}

t.test('a job with a layout gets whole nodes within its range or nothing, beside any other jobs', async t => {
  let placed = 0
  for (let round = 0; round < 400; round++) {
    const random = createRng(`${seed}/${round}`)
    const labels = Array.from({ length: 1 + random.int(6) }, () => ({}))
    const slots = slotsOf(labels, 4).filter(() => random.int(4) > 0)
    const jobs = Array.from({ length: 1 + random.int(4) }, (_, i) => {
      const min = 1 + random.int(3)
      const more = { priority: random.int(3), account: { ...freshAccount(0), begun: random.int(2) === 0 } }
      if (random.int(2) === 0) return jobOf(`j${i}`, { min, max: min + random.int(4), ...more })
      return withLayout(`j${i}`, { min, max: min + random.int(3), devices: random.int(3) === 0 ? 'all' : 1 + random.int(3) }, more)
    })
    for (const slot of slots) if (random.int(2) === 0) slot.holder = jobs[random.int(jobs.length)]!.job
    const made = plan(jobs, slots, 0)
    const given = [...made.jobs.values()].flatMap(allocation => allocation.slots)
    if (new Set(given).size < given.length) t.fail(`round ${round}: a slot is allocated twice`)
    for (const { job, nodes } of jobs) {
      const byNode = Map.groupBy(made.jobs.get(job)!.slots, name => name.split('/')[0])
      if (nodes === undefined || byNode.size === 0) continue
      placed++
      const wanted = (node: unknown) => (nodes.devices === 'all' ? slots.filter(slot => slot.node === node).length : nodes.devices)
      const isWhole = [...byNode].every(([node, own]) => own.length === wanted(node))
      if (!isWhole || byNode.size < nodes.min || byNode.size > nodes.max) t.fail(`round ${round}: ${job} gets ${[...byNode.values()]}`)
    }
  }
  t.ok(placed > 100)
})

t.test('a job with a layout keeps the nodes that it holds, and waits if the mesh falls below its minimum', async t => {
  const slots = slotsOf([{}, {}, {}, {}], 2)
  const held = slots.slice(2, 6)
  for (const slot of held) slot.holder = 'j'
  const job = withLayout('j', { min: 2, max: 2, devices: 2 }, { account: { ...freshAccount(0), begun: true } })
  t.same(plan([job], slots, 0).jobs.get('j')!.slots.sort(), held.map(slot => slot.name).sort())
  t.match(plan([job], held.slice(1), 0).jobs.get('j'), { runnable: false, waits: 'waits for 2 nodes with 2 devices each: this mesh has 1' })
})
