import t from 'tap'
import { Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'

const ACTORS = `import { actor } from 'gradmesh'
import { hostname } from 'node:os'
const state = { '~standard': { version: 1, vendor: 'test', validate: v => ({ value: { n: v.n ?? 0 } }) } }
export const Counter = actor('counter', { state, calls: { add: ({ state }) => ++state.n } })
export const Doubler = actor('doubler', { calls: {
  double: (_, values) => ({ host: hostname(), values: values.map(n => 2 * n) }),
  later: (_, values) => new Promise(resolve => setTimeout(resolve, 500, { values: values.map(n => 2 * n) }))
} })`

const program = (options: string, body: string) => `import assert from 'node:assert'
import { existsSync } from 'node:fs'
import { join } from '${new URL('../../../../index.ts', import.meta.url)}'
const mesh = await join(${options})
${body}
await mesh.close()`

const MAP = `await mesh.deploy('./actors.ts')
let [sent, received] = [0, 0]
function* inputs() {
  while (!existsSync('stop')) yield new Int32Array(1_000_000).fill(sent++)
}
for await (const { host, values } of mesh.map({ name: 'doubler' }, 'double', inputs(), { idempotent: true, concurrency: 4 })) {
  assert.deepStrictEqual(values, new Int32Array(1_000_000).fill(2 * received++))
  console.log('from', host)
}
assert.equal(received, sent)`

const CRASH = `for (const key of 'abc') assert.equal(await mesh.at({ name: 'counter' }, key).call('add', null, { deadline: 60_000 }), 1)
throw new Error('a bug')`

t.test("a client's crash stops no actor, and its map continues through a join and a power cut", { skip: networkUnavailable() }, async t => {
  const network = new Network(t)
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  const user = network.addHost('user', { megabits: 200 })
  const first = await startNode(a)
  const env = { GRADMESH_INVITE: await first.client.invite({ ttl: 600_000 }) }
  user.write({ 'actors.ts': ACTORS, 'map.mjs': program('{ client: true }', MAP), 'crash.mjs': program('{ client: true }', CRASH) })
  const map = user.start('node map.mjs', { env })
  await map.waitFor(/from a/)

  t.match((await user.run('node crash.mjs', { env })).text, /^Error: a bug/m)
  for (const key of 'abc') t.equal(await first.client.actors.call(`counter/${key}`, 'add', null), 2)

  await startNode(b, [], { invitedBy: first })
  await map.waitFor(/from b/)
  b.powerOff()
  user.write({ stop: '' })
  const { code, text } = await map.ended
  t.equal(code, 0, 'each result has arrived once and in order', { text })
})

const BUSY = `await mesh.deploy('./actors.ts')
const inputs = Array.from({ length: 60 }, (_, i) => Int32Array.of(i))
let received = 0
for await (const { values } of mesh.map({ name: 'doubler' }, 'later', inputs, { deadline: 5000 })) {
  assert.equal(values[0], 2 * received++)
  if (received === 5) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 35_000)
}
assert.equal(received, 60)`

t.test('a client that blocks for longer than the nodes wait for its pings keeps its map', { skip: networkUnavailable() }, async t => {
  const network = new Network(t)
  const [a, b, user] = ['a', 'b', 'user'].map(name => network.addHost(name))
  const [first] = await startMesh([a, b])
  user.write({ 'actors.ts': ACTORS, 'busy.mjs': program('{ client: true }', BUSY) })
  const { code, text } = await user.run('node busy.mjs', { env: { GRADMESH_INVITE: await first!.client.invite({ ttl: 600_000 }) } })
  t.equal(code, 0, 'no input was lost, although none may be repeated', { text })
})
