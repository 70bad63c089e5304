// starts processes

import t from 'tap'
import { until } from '../../../actors/meshes.ts'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'

t.setTimeout(400_000)

const ACTORS = `import { actor } from 'gradmesh'
import { setTimeout as sleep } from 'node:timers/promises'
const state = { '~standard': { version: 1, vendor: 'test', validate: v => ({ value: { runs: {}, isOpen: false, ...v } }) } }
const patient = { idempotent: true, deadline: 60_000 }
export const Gate = actor('gate', { state, calls: {
  pass: ({ state }, [run, n]) => { state.runs[run] = n; return state.isOpen },
  open: ({ state }) => void (state.isOpen = true),
  runs: ({ state }) => Object.values(state.runs)
} })
export const Work = actor('work', { calls: {
  begin: ({ tasks }, n) => tasks.start(Work, String(n), 'square', n, { id: 'task-' + n, idempotent: n % 2 === 0 }),
  async square({ at }, n) {
    for (const run = crypto.randomUUID(); !(await at(Gate, 'a').call('pass', [run, n], patient).catch(() => false)); ) await sleep(1000)
    return n * n
  }
} })`

const program = (body: string) => `import assert from 'node:assert'
import { join } from '${new URL('../../../../index.ts', import.meta.url)}'
const mesh = await join({ client: true })
const patient = { idempotent: true, deadline: 60_000 }
const gate = method => mesh.at({ name: 'gate' }, 'a').call(method, null, patient)
const all = Array.from({ length: 30 }, (_, n) => n)
${body}
await mesh.close()`

const START = `await mesh.deploy('./actors.ts')
await assert.rejects(mesh.tasks.start({ name: 'job' }, 'a', 'status'), { name: 'AdmissionError' })
await mesh.tasks.result(await mesh.tasks.start({ name: 'gate' }, 'a', 'runs', null, { id: 'early' }))
for (const n of all) await mesh.at({ name: 'work' }, 'starter').call('begin', n, patient)
while ((await gate('runs')).length < all.length) await new Promise(resolve => setTimeout(resolve, 100))`

const COLLECT = `await gate('open')
const results = await Promise.all(all.map(n => mesh.tasks.result('task-' + n).catch(error => error.name)))
const runs = await gate('runs')
for (const n of all) {
  if (n % 2 === 1) assert.equal(runs.filter(run => run === n).length, 1)
  if (n % 2 === 0 || results[n] !== 'OutcomeUnknownError') assert.equal(results[n], n * n)
}
assert.ok(runs.length > all.length, 'some tasks were repeated')
assert.deepStrictEqual(await mesh.tasks.result('early'), [])`

t.test('tasks outlast their client and a power cut, and only idempotent ones run twice', { skip: networkUnavailable() }, async t => {
  const network = new Network(t)
  const [a, b, c] = ['a', 'b', 'c'].map(name => network.addHost(name))
  await startMesh([a, b, c])
  a.write({ 'actors.ts': ACTORS, 'start.mjs': program(START) })
  b.write({ 'collect.mjs': program(COLLECT) })
  const started = await a.run('node start.mjs')
  t.equal(started.code, 0, 'the tasks are running', { text: started.text })
  a.powerOff()
  const collected = await b.run('node collect.mjs')
  t.equal(collected.code, 0, 'another machine has got the outcomes', { text: collected.text })
  t.match((await c.run('mesh call gradmesh-task/task-12 get')).text, /done[\s\S]*144/)
})

const SLOW = `import { actor } from 'gradmesh'
import { setTimeout as sleep } from 'node:timers/promises'
export const Slow = actor('slow', { calls: { run: () => IS_FIXED || sleep(3_600_000) } })`

const START_SLOW = `await mesh.deploy('./slow.ts')
for (const n of all) await mesh.tasks.start({ name: 'slow' }, String(n), 'run', null, { id: 'slow-' + n })
for (const n of all) while ((await mesh.tasks.status('slow-' + n)) !== 'running') await new Promise(resolve => setTimeout(resolve, 100))`

t.test(
  'a node stops during long tasks after deploy --now, and the shell lists and retries them',
  { skip: networkUnavailable() },
  async t => {
    const network = new Network(t)
    const [a, b, c] = ['a', 'b', 'c'].map(name => network.addHost(name))
    await startMesh([a, b, c])
    a.write({ 'slow.ts': SLOW.replace('IS_FIXED', 'false'), 'start.mjs': program(START_SLOW) })
    await a.output('node start.mjs')
    a.write({ 'slow.ts': SLOW.replace('IS_FIXED', 'true') })
    await a.output('mesh deploy slow.ts --now')
    t.match(await a.output('mesh tasks'), /^slow-0 +running +slow\/0 +run$[\s\S]*^30 tasks: 30 running$/m)
    t.match(await c.output('timeout 80 mesh join --stop'), /has stopped/)

    const listed = async (status: string) => (await b.output(`mesh tasks --status ${status} --json`)).match(/slow-\d+(?=","address)/g) ?? []
    await until('a failed task', async () => (await listed('failed')).length > 0)
    await b.output(`mesh tasks cancel ${(await listed('running')).join(' ')}`)
    const failed = await listed('failed')
    t.match(await b.output('mesh tasks'), /^slow-\d+: OutcomeUnknownError: [\s\S]*mesh tasks retry --failed$/m)
    for (const id of failed) await b.run(`mesh kill slow/${id.slice('slow-'.length)}`)
    await b.output('mesh tasks retry --failed')
    await until('the retried tasks', async () => (await listed('done')).length === failed.length)
    t.same(await listed('done'), failed)
    t.match(await b.run(`mesh tasks retry ${failed[0]}`), { code: 2, text: /is done; only a failed or cancelled task/ })
  }
)
