// runs long
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import { checkEnoughDevices, resolveAfter } from '../../../jobs/agent/submission.ts'
import { book } from '../../../jobs/queue/account-core.ts'
import { type After, cycleFrom, type Exit, readinessOf } from '../../../jobs/queue/after-core.ts'
import { AGING_INTERVAL_MS, MAX_PRIORITY } from '../../../jobs/queue/limits.ts'
import { plan, serves } from '../../../jobs/queue/plan-core.ts'
import { freshAccount, type QueuedJob } from '../../../jobs/queue/types.ts'
import { schedulingOf } from '../../../jobs/records.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { jobOf as recordOf } from '../../training/job/jobs.ts'
import { gpuOf, jobOf, QueueMesh, STEP, slotsOf } from './mesh.ts'

const seed = Number(process.env['SEED'] ?? 1)
t.comment(`SEED=${seed}`)

t.test('in any view, no slot is allocated twice, each slot suits its job, and a job gets its minimum or nothing', async t => {
  for (let round = 0; round < 400; round++) {
    const random = createRng(`${seed}/views/${round}`)
    const labels = Array.from({ length: 1 + random.int(8) }, () => ({ gpu: `g${random.int(3)}`, region: `r${random.int(2)}` }))
    const slots = slotsOf(labels, 1 + random.int(3)).map(slot => (random.int(3) === 0 ? gpuOf(slot) : slot))
    const jobs: QueuedJob[] = Array.from({ length: random.int(8) }, (_, i) => {
      const min = 1 + random.int(5)
      const account = {
        ...freshAccount(random.int(1_000_000)),
        phase: (['blocked', 'waiting', 'running'] as const)[random.int(3)]!,
        tag: random.int(1_000_000),
        begun: random.int(2) === 0
      }
      const ineligible = slots.filter(() => random.int(10) === 0).map(s => s.name)
      const where: Record<string, string> = random.int(3) === 0 ? { gpu: `g${random.int(3)}` } : {}
      const max = random.int(3) === 0 ? Number.POSITIVE_INFINITY : min + random.int(4)
      const state = random.int(6) === 0 ? 'blocked' : random.int(6) === 0 ? 'ending' : 'ready'
      return jobOf(`j${i}`, {
        min,
        max,
        where,
        account,
        ineligible,
        state,
        priority: random.int(MAX_PRIORITY + 1),
        submitted: random.int(1000)
      })
    })
    for (const slot of slots) if (random.int(2) === 0) slot.holder = random.int(8) === 0 ? '' : `j${random.int(9)}`
    const made = plan(jobs, slots, 2_000_000)
    const again = plan([...jobs].reverse(), [...slots].reverse(), 2_000_000)
    const given: string[] = []
    const say = `round ${round} of SEED=${seed}`
    for (const job of jobs) {
      const { slots: got, waits, runnable } = made.jobs.get(job.job)!
      given.push(...got)
      if (job.state !== 'ready') continue
      const serving = slots.filter(s => serves(s, job))
      const gpus = serving.filter(s => s.device.startsWith('gpu:'))
      const there = gpus.length >= job.min ? gpus : serving
      const could = there.filter(s => s.holder === undefined || jobs.some(j => j.job === s.holder && j.state !== 'ending'))
      const need = job.account.begun ? Math.max(1, Math.min(job.min, could.length)) : job.min
      if (got.length > 0 && !(got.length >= need && got.length <= job.max)) t.fail(`${say}: ${job.job} gets ${got.length}, needs ${need}`)
      if (!got.every(slot => could.some(s => s.name === slot))) t.fail(`${say}: a slot does not serve ${job.job}`)
      if ((got.length === 0) !== (waits !== undefined)) t.fail(`${say}: ${job.job} is not said to wait`)
      if (runnable !== there.length >= need) t.fail(`${say}: ${job.job} is runnable or not`)
      // A job that waits although enough devices are left must be waiting for a job that ranks before it.
      const left = could.filter(s => ![...made.jobs.values()].some(a => a.slots.includes(s.name)))
      if (
        got.length === 0 &&
        runnable &&
        left.length >= need &&
        ![...made.jobs.values()].some(a => a !== made.jobs.get(job.job) && a.waits)
      )
        t.fail(`${say}: ${job.job} waits with ${left.length} slots free`)
    }
    if (new Set(given).size !== given.length) t.fail(`${say}: a slot is given twice`)
    for (const [job, { slots: got }] of made.jobs) {
      if ([...got].sort().join() !== [...again.jobs.get(job)!.slots].sort().join())
        t.fail(`${say}: the plan depends on the order it is given`)
    }
  }
  t.pass()
})

t.test('two equal jobs use the same device time, elastic or not, even if their coordinators have outdated views', async t => {
  for (const [min, max, count] of [
    [1, 4, 4],
    [1, 5, 5],
    [4, 4, 4],
    [2, 3, 3]
  ] as const) {
    for (const lag of [0, 3]) {
      const random = createRng(`${seed}/share/${min}/${max}/${lag}`)
      const mesh = new QueueMesh(slotsOf([{}], count), random, lag)
      mesh.submit('a', { min, max, slice: 30_000 })
      for (let i = 0; i < 100; i++) mesh.step()
      const before = mesh.used('a')
      mesh.submit('b', { min, max, slice: 30_000 })
      const steps = 1200
      for (let i = 0; i < steps; i++) mesh.step()
      const difference = Math.abs(mesh.used('a') - before - mesh.used('b'))
      const total = mesh.used('a') - before + mesh.used('b')
      // One job leads by at most one time slice of all devices, plus the delay of usage reports. The other then catches up.
      const bound = 30_000 * count + 10 * STEP * count * (lag + 1)
      t.ok(difference <= bound, `${min}..${max} of ${count}, lag ${lag}: ${difference} device-ms apart, at most ${bound}`)
      t.ok(total >= 0.85 * steps * STEP * count, `and ${Math.round((100 * total) / (steps * STEP * count))} % of the time is used`)
    }
  }
})

t.test('the lowest priority gets its turn, however many jobs of the highest priority arrive', async t => {
  const mesh = new QueueMesh(slotsOf([{}], 2), createRng(`${seed}/starve`), 1)
  mesh.submit('low', { priority: 0, min: 2, max: 2 })
  const bound = (MAX_PRIORITY + 1) * AGING_INTERVAL_MS + 10 * 60_000
  let next = 0
  for (let i = 0; i < bound / STEP; i++) {
    while (mesh.jobs.size < 4) mesh.submit(`high${next++}`, { priority: MAX_PRIORITY, min: 1 + (next % 2), max: 2 }, 90_000)
    mesh.step()
    if (i === 10) t.equal(mesh.used('low'), 0, 'at first the others go before it')
  }
  t.ok(mesh.used('low') >= 60_000, `it has used ${mesh.used('low')} device-ms`)
})

t.test('a higher priority goes first: an elastic job shrinks for it, and a fixed one is preempted and resumes', async t => {
  const mesh = new QueueMesh(slotsOf([{}], 4), createRng(seed))
  mesh.submit('elastic', { min: 1, max: 4 })
  for (let i = 0; i < 5; i++) mesh.step()
  mesh.submit('urgent', { min: 2, max: 3, priority: 9 }, 20_000)
  for (let i = 0; i < 4; i++) mesh.step()
  t.equal(mesh.jobs.get('urgent')?.held.size, 3)
  t.equal(mesh.jobs.get('elastic')?.held.size, 1)
  for (let i = 0; i < 30; i++) mesh.step()
  t.equal(mesh.jobs.get('elastic')?.held.size, 4, 'it has all again')
  const rigid = new QueueMesh(slotsOf([{}], 4), createRng(seed))
  rigid.submit('rigid', { min: 4, max: 4 })
  for (let i = 0; i < 5; i++) rigid.step()
  rigid.submit('urgent', { min: 2, max: 2, priority: 6 }, 20_000)
  for (let i = 0; i < 4; i++) rigid.step()
  t.equal(rigid.jobs.get('rigid')?.held.size, 0)
  t.equal(rigid.jobs.get('urgent')?.held.size, 2)
  for (let i = 0; i < 30; i++) rigid.step()
  t.equal(rigid.jobs.get('rigid')?.held.size, 4)
  t.match(rigid.jobs.get('rigid')?.books.account, { preempted: 1, turns: 2 })
})

t.test("a waiting job names its owner's earlier job, and a preempted one names the job that takes its devices", async t => {
  const [alice, bob] = ['alice', 'bob'].map(name => ({ name, usage: 0 }))
  const slots = slotsOf([{}], 1).map(slot => ({ ...slot, holder: 'first' }))
  const first = jobOf('first', { owner: alice, submitted: 0 })
  const waits = (job: string, second: Partial<QueuedJob>) =>
    plan([first, jobOf('second', { submitted: 1, ...second })], slots, 2).jobs.get(job)!.waits
  t.match(waits('second', { owner: alice }), /alice's earlier job first is still running; to end it, run: mesh stop first$/)
  t.match(waits('second', { owner: bob }), /held by job first$/)
  t.match(waits('first', { owner: bob, priority: 9 }), /; it gives way to job second of bob$/)
})

t.test('jobs of random sizes, labels and priorities all finish, and no slot ever has two jobs', async t => {
  for (let round = 0; round < 12; round++) {
    const random = createRng(`${seed}/drain/${round}`)
    const slots = slotsOf(
      Array.from({ length: 2 + random.int(4) }, (_, i) => ({ gpu: `g${i % 2}` })),
      1 + random.int(2)
    )
    const mesh = new QueueMesh(slots, random, random.int(4))
    const all = 10
    for (let i = 0; i < all; i++) {
      const where: Record<string, string> = random.int(2) === 0 ? { gpu: `g${random.int(2)}` } : {}
      const most = slots.filter(s => Object.entries(where).every(([k, v]) => s.labels[k] === v)).length
      const min = 1 + random.int(most)
      mesh.submit(`j${i}`, { where, min, max: min + random.int(3), priority: random.int(10), slice: 20_000 }, (1 + random.int(120)) * 1000)
      for (let n = random.int(20); n > 0; n--) mesh.step()
    }
    for (let i = 0; i < 4000 && mesh.jobs.size > 0; i++) {
      mesh.step()
      const held = [...mesh.jobs.values()].flatMap(j => [...j.held])
      if (new Set(held).size !== held.length) t.fail(`round ${round} of SEED=${seed}: a slot has two holders`)
    }
    if (mesh.jobs.size > 0) t.fail(`round ${round} of SEED=${seed}: ${[...mesh.jobs.keys()]} never ended`)
  }
  t.pass()
})

t.test('a job that needs a label gets the only device that has it, and a job whose label no node has explains why it waits', async t => {
  const slots = slotsOf([{ gpu: 'h200' }, {}])
  const mesh = new QueueMesh(slots, createRng(seed))
  mesh.submit('any')
  for (let i = 0; i < 3; i++) mesh.step()
  mesh.jobs.get('any')!.held.clear()
  mesh.jobs.get('any')!.held.add('n0/cpu:0')
  mesh.submit('picky', { where: { gpu: 'h200' } })
  for (let i = 0; i < 5; i++) mesh.step()
  t.same([...mesh.jobs.get('picky')!.held], ['n0/cpu:0'])
  t.same([...mesh.jobs.get('any')!.held], ['n1/cpu:0'])
  const none = plan([jobOf('x', { where: { gpu: 'b300' }, min: 2 })], slots, 0).jobs.get('x')
  t.match(none, { slots: [], runnable: false, waits: 'waits for 2 devices with gpu=b300: this mesh has 0 that could run it' })
})

t.test('a job gets no CPUs if the mesh has enough GPUs for it', async t => {
  const [cpu, ...others] = slotsOf([{}, {}, {}])
  const slots = [cpu!, ...others.map(gpuOf)]
  const given = (min: number, where = {}) =>
    plan([jobOf('x', { min, max: Number.POSITIVE_INFINITY, where })], slots, 0)
      .jobs.get('x')!
      .slots.toSorted()
  t.same(given(1), ['n1/gpu:0', 'n2/gpu:0'])
  t.same(given(2), ['n1/gpu:0', 'n2/gpu:0'])
  t.same(given(3), ['n0/cpu:0', 'n1/gpu:0', 'n2/gpu:0'])
  const mesh = new QueueMesh(slots, createRng(seed), 2)
  for (const job of ['first', 'second']) mesh.submit(job, { max: Number.POSITIVE_INFINITY })
  for (let i = 0; i < 500; i++) {
    mesh.step()
    for (const [job, { held }] of mesh.jobs) if (held.has('n0/cpu:0')) t.fail(`${job} has the CPU after ${i} steps`)
  }
  t.same(
    [...mesh.jobs.values()].map(({ held }) => held.size),
    [1, 1]
  )
})

t.test('a blocked job earns no credit, and a repeated usage report counts once', async t => {
  const usage = { crew: 'a', counted: 500, phase: 'waiting', granted: 0, floor: 7000, begun: false, unfit: [] } as const
  const first = book({ account: freshAccount(0), last: { crew: '', counted: 0 } }, { ...usage, unfit: [], counted: 0 }, 10)
  t.match(first.account, { tag: 7000, phase: 'waiting', since: 10 })
  const second = book(first, { ...usage, unfit: [], phase: 'running', granted: 6, floor: 9000 }, 20)
  const third = book(second, { ...usage, unfit: [], phase: 'running', granted: 8, floor: 9000 }, 30)
  t.match(third.account, { tag: 7500, used: 500, since: 20, granted: 6, turns: 1 })
  const elsewhere = book(third, { ...usage, unfit: [], crew: 'b', counted: 100, floor: 9000 }, 40)
  t.match(elsewhere.account, { tag: 7600, used: 600, preempted: 1, since: 40 })
})

t.test('a job with dependencies waits, starts or is skipped, and a cycle is detected', async t => {
  const exits: Record<string, Exit | 'running'> = { ok: 'done', bad: 'failed', cut: 'stopped', on: 'running' }
  const ready = (...after: After[]) => readinessOf(after, job => exits[job])
  t.match(ready(), { state: 'ready' })
  t.match(ready({ job: 'ok', exit: 'done' }, { job: 'bad', exit: 'any' }, { job: 'bad', exit: 'failed' }), { state: 'ready' })
  t.match(ready({ job: 'ok', exit: 'done' }, { job: 'on', exit: 'any' }), { state: 'blocked', waits: /end of job on$/ })
  t.match(ready({ job: 'bad', exit: 'done' }, { job: 'on', exit: 'any' }), { state: 'never', reason: /after job bad, which is failed/ })
  t.match(ready({ job: 'cut', exit: 'done' }), { state: 'never', reason: /stopped/ })
  t.match(ready({ job: 'ok', exit: 'failed' }), { state: 'never', reason: /done/ })
  t.match(ready({ job: 'gone', exit: 'any' }), { state: 'blocked', waits: /does not know/ })
  const graph: Record<string, string[]> = { a: ['b', 'c'], b: ['c'], c: [], d: ['e'], e: ['f'], f: ['d'] }
  const after = (job: string) => (graph[job] ?? []).map(before => ({ job: before }))
  t.equal(cycleFrom('a', after), undefined)
  t.same(cycleFrom('d', after), ['d', 'e', 'f'])
})

t.test('a job is refused if the mesh lacks its devices, or if a dependency is unknown or has ended in the wrong state', async t => {
  const spec = (overrides: Partial<JobSpec>) => recordOf({ trainers: 2, ...overrides }).spec
  const slots = slotsOf([{ gpu: 'h200' }, { gpu: 'h200', region: 'eu' }, {}])
  checkEnoughDevices(schedulingOf(spec({ where: { gpu: 'h200' } })), slots, 3)
  checkEnoughDevices(schedulingOf(spec({ trainers: 'all', where: { region: 'eu' } })), slots, 3)
  const refused = (overrides: Partial<JobSpec>, message: RegExp) =>
    t.throws(() => checkEnoughDevices(schedulingOf(spec(overrides)), slots, 3), { name: 'InvalidParametersError', exitCode: 2, message })
  refused(
    { where: { gpu: 'b300' } },
    /^--where gpu=b300: no device is on a node with gpu=b300; available labels: gpu=h200, region=eu; pass --wait to wait for one$/
  )
  refused({ where: { region: 'eu' } }, /^2 trainers need as many devices with region=eu: this mesh of 3 nodes has 1, 1 too few; /)
  refused({ trainers: { min: 4, max: 9 } }, /^4 trainers need as many devices: this mesh of 3 nodes has 3, 1 too few; /)
  const failed = { record: { job: 'j-1', spec: { name: 'first' } }, result: { state: 'failed' } } as unknown as LocalJob
  const jobs = new Map([['j-1', failed]])
  t.same(resolveAfter([{ job: 'first', exit: 'any' }], jobs), [{ job: 'j-1', exit: 'any' }])
  const after = (job: string) => () => resolveAfter([{ job, exit: 'done' }], jobs)
  t.throws(after('first'), { name: 'InvalidParametersError', message: /job j-1 has already ended \(failed\).*--after first:any/ })
  t.throws(after('nobody'), {
    name: 'InvalidParametersError',
    exitCode: 2,
    message: '--after nobody: no job is named nobody; known: j-1'
  })
})
