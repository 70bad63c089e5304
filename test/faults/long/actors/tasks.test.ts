// starts processes
import t from 'tap'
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
