// runs long
// The queue's simulation with jobs that take time to start and to stop, and that may be unable to save.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { plan } from '../../../jobs/queue/plan-core.ts'
import { freshAccount, type QueuedJob, type QueueSlot } from '../../../jobs/queue/types.ts'
import { jobOf, QueueMesh, SharedMesh, slotsOf } from './mesh.ts'
import type { Behaviour } from './program.ts'

const seed = Number(process.env['SEED'] ?? 1)
t.comment(`SEED=${seed}`)

const [SECOND, MINUTE, HOUR] = [1000, 60_000, 3_600_000]
const ONE_NODE = { nodes: { min: 1, max: 1, devices: 1 } }
const ALL_NODES = { max: 99, nodes: { min: 1, max: 99, devices: 'all' } } as const
const training = (startMs: number, stopMs = 5 * SECOND): Behaviour => ({ saving: 'on request', startMs, stopMs })
const script = (more: Partial<Behaviour> = {}): Behaviour => ({ saving: 'by itself', startMs: 2 * SECOND, stopMs: SECOND, ...more })

/** Runs two equal jobs of two people on one device until both have ended, and returns the share of the time that was wasted. */
function share(behaviour: Behaviour, work: number, Mesh = SharedMesh) {
  const mesh = new Mesh(slotsOf([{}]), createRng(`${seed}/two`), 2)
  const layout = behaviour.saving === 'by itself' ? ONE_NODE : {}
  const jobs = ['alice-0', 'bob-0'].map(job => mesh.submit(job, layout, work, behaviour))
  const began = mesh.now
  mesh.run(10 * work)
  // Each job has to start once in any case.
  const waste = 1 - (2 * (work + behaviour.startMs)) / (mesh.now - began)
  return { over: mesh.over.length, waste, preempted: jobs.map(job => job.books.account.preempted) }
}

t.test('two scripts that save nothing run one after the other, whoever owns them', async t => {
  for (const Mesh of [SharedMesh, QueueMesh as typeof SharedMesh]) {
    for (const work of [150 * SECOND, 3 * HOUR]) t.match(share(script(), work, Mesh), { over: 2, preempted: [0, 0] })
    t.match(share(script({ writesSettings: true }), HOUR, Mesh), { over: 2, preempted: [0, 0] })
  }
})

t.test('the simulation notices jobs that never end, as under a plan that ignores turns', async t => {
  const mesh = new SharedMesh(slotsOf([{}]), createRng(seed), 2)
  for (const job of ['alice-0', 'bob-0']) mesh.submit(job, { ...ONE_NODE, saving: undefined }, 150 * SECOND, script())
  mesh.run(HOUR)
  t.same(mesh.over, [])
})

for (const [what, behaviour, work] of [
  ['start quickly', training(3 * SECOND, SECOND), HOUR],
  ['need 200 s to load', training(200 * SECOND), 5 * HOUR],
  ['need a minute to save', training(10 * SECOND, MINUTE), 4 * HOUR],
  ['save every 30 s by themselves', script({ startMs: MINUTE, saveEveryMs: 30 * SECOND }), 3 * HOUR],
  ['write their settings before they load', script({ startMs: 200 * SECOND, saveEveryMs: 5 * MINUTE, writesSettings: true }), 5 * HOUR]
] as const) {
  t.test(`jobs that ${what} take turns, and waste less than 5 % of the time on that`, async t => {
    const { over, waste, preempted } = share(behaviour, work)
    t.equal(over, 2)
    t.ok(Math.min(...preempted) >= 2, `they were preempted ${preempted} times`)
    t.ok(waste < 0.05, `${(100 * waste).toFixed(1)} % was wasted`)
  })
}

t.test('scripts that save but never resume still end', async t => {
  t.equal(share(script({ saveEveryMs: 10 * SECOND, ignoresSaves: true }), HOUR).over, 2)
})

t.test('a higher priority takes devices at once, but a job that has only waited long does not', async t => {
  const mesh = new QueueMesh(slotsOf([{}]), createRng(seed))
  const first = mesh.submit('first', ONE_NODE, 5 * HOUR, script())
  mesh.run(MINUTE)
  mesh.submit('equal', {}, MINUTE, training(SECOND))
  mesh.run(2 * HOUR)
  t.same([first.held.size, first.program!.lost], [1, 0])
  t.match(mesh.waits('equal'), /held by job first; a job that would lose work keeps its devices until it saves or ends$/)
  const urgent = mesh.submit('urgent', { priority: 6 }, MINUTE, training(SECOND))
  mesh.run(10 * SECOND)
  t.same([first.held.size, first.books.account.preempted], [0, 1])
  mesh.run(10 * MINUTE)
  t.ok(mesh.over.includes('urgent'), `it has done ${urgent.program!.done} ms`)
})

t.test('a higher priority prefers the device of a job whose turn is over', async t => {
  const running = (job: string, state: 'unsaved' | 'over'): QueuedJob =>
    jobOf(job, { saving: 'by itself', account: { ...freshAccount(0), phase: 'running', turn: { state, heldMs: 0, saves: [] } } })
  for (const urgent of ['u0', 'u1', 'u2', 'u3']) {
    const slots = slotsOf([{}, {}]).map((slot, i) => ({ ...slot, holder: ['a', 'b'][i]! }))
    const { jobs } = plan([running('a', 'unsaved'), running('b', 'over'), jobOf(urgent, { priority: 9 })], slots, 0)
    t.same([jobs.get('a')!.slots, jobs.get(urgent)!.slots], [['n0/cpu:0'], ['n1/cpu:0']])
  }
})

t.test("a job that shrinks keeps the device on which its script computes, whatever the nodes' names", async t => {
  const slots = slotsOf([{}, {}]).map(slot => ({ ...slot, holder: 'first' }))
  for (const [own, other] of [slots, slots.toReversed()]) {
    const spread = (job: string, { name, node }: QueueSlot) => jobOf(job, { max: 99, saving: 'on request', firstSlot: name, home: node })
    const account = { ...freshAccount(0), phase: 'running' as const, begun: true }
    const { jobs } = plan([{ ...spread('first', own!), account }, spread('second', other!)], slots, 0)
    t.same([jobs.get('first')!.slots, jobs.get('second')!.slots], [[own!.name], [other!.name]])
  }
})

t.test('a script neither grows nor shrinks while it has unsaved work, and grows right after it has saved', async t => {
  const mesh = new SharedMesh(slotsOf([{}, {}, {}]), createRng(seed), 1)
  mesh.submit('bob-0', {}, 5 * MINUTE, training(SECOND))
  mesh.run(10 * SECOND)
  const elastic = mesh.submit('alice-0', ALL_NODES, 9 * HOUR, script({ saveEveryMs: 20 * MINUTE }))
  mesh.run(MINUTE)
  mesh.submit('carol-0', {}, MINUTE, training(SECOND))
  mesh.run(18 * MINUTE)
  t.same([mesh.over.length, elastic.held.size, elastic.program!.lost], [2, 2, 0])
  mesh.run(2 * MINUTE)
  t.equal(elastic.held.size, 3)
  t.ok(elastic.program!.lost <= 2 * 15 * SECOND)
})

t.test('devices that are reserved behind a script are lent to jobs that can give them back, and to no others', async t => {
  const mesh = new QueueMesh(slotsOf([{}, {}]), createRng(seed))
  mesh.submit('long', ONE_NODE, HOUR, script())
  mesh.run(10 * SECOND)
  mesh.submit('wide', { min: 2, max: 2 }, MINUTE, training(SECOND))
  mesh.run(2 * MINUTE)
  mesh.submit('blocker', ONE_NODE, 2 * HOUR, script())
  mesh.submit('filler', {}, 10 * MINUTE, training(SECOND))
  mesh.run(4 * HOUR)
  t.same(mesh.over, ['filler', 'long', 'wide', 'blocker'])
})

t.test('a drain moves a job that can save, and one that cannot only at its deadline', async t => {
  const mesh = new QueueMesh(slotsOf([{}, {}], 2), createRng(seed))
  const [drained, spare] = [mesh.slots.slice(0, 2), mesh.slots.splice(2)]
  const unsaved = mesh.submit('unsaved', ONE_NODE, HOUR, script())
  const saves = mesh.submit('saves', {}, HOUR, training(SECOND))
  mesh.run(MINUTE)
  mesh.slots.push(...spare)
  for (const slot of drained) slot.drained = 'when saved'
  const late = mesh.submit('late', {}, MINUTE, training(SECOND))
  mesh.run(30 * SECOND)
  const nodes = () => [unsaved, saves, late].map(({ held }) => [...held].map(slot => slot.slice(0, 2)).join())
  t.same(nodes(), ['n0', 'n1', 'n1'])
  mesh.run(10 * MINUTE)
  t.equal(unsaved.program!.lost, 0)
  for (const slot of drained) slot.drained = 'now'
  mesh.run(30 * SECOND)
  t.same([nodes().slice(0, 2), mesh.over], [['n1', 'n1'], ['late']])
})

t.test('every job ends, and none loses more than the moments after a save to a job of its own priority', async t => {
  for (let round = 0; round < Number(process.env['ROUNDS'] ?? 8); round++) {
    const random = createRng(`${seed}/ends/${round}`)
    const pick = <T>(choices: readonly T[]): T => choices[random.int(choices.length)]!
    const [nodes, perNode] = [1 + random.int(3), 1 + random.int(2)]
    const mesh = new SharedMesh(slotsOf(Array(nodes).fill({}), perNode), random, random.int(4))
    const hasPriorities = round % 2 === 1
    const jobs = Array.from({ length: 9 }, (_, i) => {
      const [startMs, stopMs] = [pick([1, 20, 200]) * SECOND, pick([1, 10, 40]) * SECOND]
      const behaviour = pick<Behaviour>([
        training(startMs, stopMs),
        script({ startMs, stopMs }),
        script({ startMs, stopMs, saveEveryMs: pick([5, 60]) * SECOND, writesSettings: random.int(2) === 0 }),
        { saving: 'never', startMs, stopMs }
      ])
      const [min, count] = [1 + random.int(nodes * perNode), 1 + random.int(nodes)]
      const exact = { min: count, max: count, nodes: { min: count, max: count, devices: 1 } }
      const size = behaviour.saving === 'by itself' ? pick([exact, ALL_NODES]) : { min, max: min + random.int(3) }
      const priority = hasPriorities ? 3 + random.int(4) : 5
      const job = mesh.submit(`${pick(['alice', 'bob', 'carol'])}-${i}`, { ...size, priority }, pick([1, 5, 20]) * MINUTE, behaviour)
      mesh.run(random.int(120) * SECOND)
      return job
    })
    // One after the other they need less than four hours.
    mesh.run(12 * HOUR)
    const say = `round ${round} of SEED=${seed}`
    if (mesh.jobs.size > 0) t.fail(`${say}: ${[...mesh.jobs.keys()]} never ended`)
    for (const { queued, program, longestLossMs } of hasPriorities ? [] : jobs) {
      if (longestLossMs > (program!.behaviour.saveEveryMs === undefined && !program!.behaviour.writesSettings ? 0 : 20 * SECOND))
        t.fail(`${say}: ${queued.job} has lost ${longestLossMs} ms at once`)
    }
  }
  t.pass()
})

t.test('a node that cannot write keeps its job, and gets no other', async t => {
  const [held, free] = slotsOf([{}], 2).map(slot => ({ ...slot, unwritable: true }))
  const { jobs } = plan([jobOf('old', { max: 2 }), jobOf('new')], [{ ...held!, holder: 'old' }, free!], 0)
  t.same([jobs.get('old')!.slots, jobs.get('new')!.slots], [['n0/cpu:0'], []])
})
