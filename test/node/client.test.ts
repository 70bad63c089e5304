// starts processes
import { existsSync } from 'node:fs'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import t from 'tap'
import { serveControl } from '../../cli/control/server.ts'
import { actor, join, layers, train } from '../../index.ts'

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-client-'))
process.env['XDG_STATE_HOME'] = folder
const local = { listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false }
const Counter = { name: 'counter' }
const source = path(folder, 'counter.ts')
await writeFile(
  source,
  `import { actor } from 'gradmesh'
const state = { '~standard': { version: 1, vendor: 'test', validate: v => ({ value: { n: v.n ?? 0 } }) } }
export const Counter = actor('counter', { state, calls: { add: ({ state }) => ++state.n } })`
)

await t.rejects(join({ ...local, client: true }), { exitCode: 2, message: /a client needs a running mesh/ })
await t.rejects(join({ ...local, client: true, cpus: 1 }), { exitCode: 2, message: /omit cpus/ })

const node = await join({ ...local, cpus: 1 })
const control = await serveControl({ folder: node.stateDir, service: node })
t.teardown(async () => {
  await node.close()
  await rm(folder, { recursive: true, force: true })
})

t.test("a client finds this machine's node, and deploys, calls and repairs actors that all run there", async t => {
  const client = await join({ ...local, client: true })
  t.teardown(() => client.close())
  t.match(await client.deploy(source), { holders: [node.peer], known: 1, members: 1 })
  const keys = [...'abcdefgh']
  for (const key of keys) t.equal(await client.at<any, any>(Counter, key).call('add'), 1)
  t.same((await client.actors.getState('counter/a')).state, { n: 1 })
  await client.actors.setState('counter/b', { n: 5 })
  t.equal(await node.at<any, any>(Counter, 'b').call('add'), 6)
  t.equal((await Array.fromAsync(client.actors.export())).length, keys.length)
  for (const key of keys) t.same(await client.actors.kill(`counter/${key}`), [node.peer])
  for (const observer of [node, client])
    t.same(
      (await observer.status()).members.map(({ peer }) => peer),
      [node.peer]
    )
  t.throws(() => client.register(actor('own', { calls: {} })), { message: /a client hosts no actors/ })
})

t.test('the first call after joining finds a deployed actor', async t => {
  const invite = await node.invite({ ttl: 600_000 })
  for (const client of [true, false]) {
    const joined = await join({ ...local, client, cpus: 0, invite, stateDir: path(folder, `first-${client}`) })
    t.equal(await joined.at<any, any>(Counter, `first-${client}`).call('add', null, { deadline: 60_000 }), 1)
    await joined.leave()
  }
})

t.test('a client trains a model of its own on arrays in its memory', async t => {
  const client = await join({ ...local, client: true })
  t.teardown(() => client.close())
  const y = Int32Array.from({ length: 256 }, (_, i) => i % 2)
  const x = Float32Array.from({ length: 512 }, (_, i) => (y[i >> 1] === i % 2 ? 1 : -1))
  const warnings: string[] = []
  const run = await train({
    node: client,
    model: layers('net', [2]).innerProduct('logits', { outputs: 2 }),
    data: { x, y, test: { x: x.map(value => 2 * value), y } },
    epochs: 10,
    lr: 0.1,
    out: path(folder, 'run'),
    onWarning: warning => warnings.push(warning)
  })
  t.equal(run.accuracy, 1)
  t.ok(existsSync(run.model))
  t.same(warnings, [])
})

t.test('a client hosts nothing even when the last node has gone, and a state folder keeps its role', async t => {
  const client = await join({ ...local, client: true })
  await control.close()
  await node.close()
  await t.rejects(client.at<any, any>(Counter, 'new').call('add', null, { deadline: 500 }), { name: /DeadlineError|OutcomeUnknownError/ })
  await client.close()
  await t.rejects(join({ ...local, client: true, stateDir: node.stateDir }), { exitCode: 2, message: /belongs to a node/ })
  await t.rejects(join({ ...local, cpus: 0, stateDir: client.stateDir }), { exitCode: 2, message: /belongs to a client/ })
})
