// starts processes
import t from 'tap'
import { Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'

t.setTimeout(600_000)

const ACTORS = `import { actor } from 'gradmesh'
import { hostname } from 'node:os'
import { setTimeout as sleep } from 'node:timers/promises'
const needs = { devices: { kind: 'cpu' } }
export const Table = actor('table', { calls: { next: (_, n) => n + 1 } })
export const Embed = actor('embed', { needs, calls: {
  async run({ at }, n) {
    if (n === 700) throw new RangeError('unreadable')
    return n % 5 === 0 ? await at(Table, String(n % 7)).call('next', n) : n + 1
  }
} })
export const Rank = actor('rank', { needs, calls: {
  async run(_, n) {
    for (const kept = []; n === 2501; await sleep(20)) if (kept.length < 8) kept.push(new Uint8Array(50e6).fill(1))
    return { host: hostname(), n: 2 * n }
  }
} })`

const PIPELINE = `import assert from 'node:assert'
import { existsSync } from 'node:fs'
import { setTimeout as sleep } from 'node:timers/promises'
import { join } from '${new URL('../../../../index.ts', import.meta.url)}'
const mesh = await join({ client: true })
await mesh.deploy('./actors.ts')
const all = Array.from({ length: 5000 }, (_, n) => n)
async function* inputs() {
  for (const n of all) {
    // The next cut must not come before the last host is back.
    while (n > 0 && n % 1500 === 0 && !existsSync('back-' + n)) await sleep(100)
    yield n
  }
}
const errors = []
async function* stage(name, inputs) {
  for await (const { value, reason } of mesh.map({ name }, 'run', inputs, { idempotent: true, settled: true })) {
    if (reason === undefined) yield value
    else errors.push(reason.message)
  }
}
const results = []
for await (const { host, n } of stage('rank', stage('embed', inputs()))) {
  const [round, step] = [Math.floor(results.length / 1500), results.push(n) % 1500]
  if (step > 200 && step < 700 && step % 7 === 0) console.log('round', round, 'on', host)
  if (step === 1200) console.log('round', round, 'is nearly over')
}
assert.match(errors.join('\\n'), /^.*unreadable .input 700 .*\\n.*MiB; raise the limit with mesh policy --memory .input 2499 .*$/)
assert.deepStrictEqual(results, all.filter(n => n !== 700 && n !== 2500).map(n => 2 * (n + 1)))
await mesh.close()`

t.test('two maps with a device each process 5,000 inputs through a power cut of each host', { skip: networkUnavailable() }, async t => {
  const network = new Network(t)
  const hosts = ['a', 'b', 'c'].map(name => network.addHost(name))
  const user = network.addHost('user')
  const [first] = await startMesh(hosts)
  user.write({ 'actors.ts': ACTORS, 'pipeline.mjs': PIPELINE })
  const pipeline = user.start('node pipeline.mjs', { env: { GRADMESH_INVITE: await first!.client.invite({ ttl: 600_000 }) } })
  for (const [round, host] of hosts.entries()) {
    await pipeline.waitFor(new RegExp(`round ${round} on ${host.name}`))
    host.powerOff()
    await pipeline.waitFor(new RegExp(`round ${round} is nearly over`))
    host.powerOn()
    await startNode(host)
    user.write({ [`back-${1500 * (round + 1)}`]: '' })
  }
  const { code, text } = await pipeline.ended
  t.equal(code, 0, 'only the two bad inputs have failed', { text: text.slice(-3000) })
})
