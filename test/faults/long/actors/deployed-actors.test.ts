// starts processes
// Mistakes in deployed actors, on two real nodes: damaged state, stuck handlers, missing grants.
import { once } from 'node:events'
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import t from 'tap'
import { join, type RunningNode } from '../../../../index.ts'
import { until } from '../../../processes/cluster.ts'

t.setTimeout(300_000)

/** A soft and a fenced counter. Their schema keeps only `field`, as zod would, and accepts NaN only if `lax` is set. */
const counters = (field: string, lax = false) => `
import { actor } from 'gradmesh'
import { readFileSync } from 'node:fs'
const validate = ({ ${field} = 0 }) =>
  ${lax} || Number.isFinite(${field}) ? { value: { ${field} } } : { issues: [{ message: 'expected a number', path: ['${field}'] }] }
const define = identity => actor(identity, {
  identity,
  state: { '~standard': { version: 1, vendor: 'test', validate } },
  calls: {
    add: ({ state }, by) => (state.${field} += by),
    get: ({ state }) => state.${field},
    hang: ({ state }) => { state.${field} = 1000; console.log('hanging'); return new Promise(() => {}) },
    later: ({ schedule }, call) => schedule('soon', { after: 0, call }),
    broken: function brokenHandler() { throw new RangeError('out of bounds') },
    fetch: async (_, url) => await (await fetch(url)).text(),
    read: (_, path) => readFileSync(path, 'utf8'),
    pid: () => process.pid
  }
})
export const Soft = define('soft')
export const Fenced = define('fenced')
`

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-mistakes-'))
const nodes: RunningNode[] = []
t.teardown(async () => {
  await Promise.all(nodes.map(node => node.close()))
  await rm(folder, { recursive: true, force: true, maxRetries: 10 })
})
for (const name of ['a', 'b']) {
  const invite = (await nodes[0]?.invite({ ttl: 600_000 })) ?? ''
  nodes.push(
    await join({ stateDir: path(folder, name), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1, allowGrants: true, invite })
  )
}
for (const node of nodes) {
  await until('the nodes to see each other', async () => (await node.status()).members.filter(m => m.state === 'alive').length === 2)
}
const [a, b] = nodes.map(node => node.actors) as [RunningNode['actors'], RunningNode['actors']]
const names = ['soft', 'fenced']
const call = (address: string, method: string, argument?: unknown) => b.call(address, method, argument, { deadline: 60_000 })

async function deploy(code: string): Promise<void> {
  await writeFile(path(folder, 'counters.ts'), code)
  const { version } = await nodes[0]!.deploy(path(folder, 'counters.ts'), { now: true })
  await until('the old code to end', async () => (await a.actors()).every(x => x.version === null || x.version === version))
}

async function logged(address: string, pattern: RegExp): Promise<void> {
  await until(`${pattern} in the log of ${address}`, async () => (await Array.fromAsync(a.logs(address))).some(l => pattern.test(l.text)))
}

t.test('invalid state is refused, and state that is already damaged can be repaired or erased', async t => {
  await deploy(counters('n', true))
  for (const name of names) for (const key of ['repair', 'erase']) await call(`${name}/${key}`, 'add')
  await deploy(counters('n'))
  for (const name of names) {
    await t.rejects(call(`${name}/repair`, 'get'), { name: 'InvalidParametersError', message: /expected a number.*mesh state set/ })
    t.strictSame((await a.getState(`${name}/repair`)).state, { n: Number.NaN })
    await t.rejects(a.setState(`${name}/repair`, { n: 'five' }), { name: 'InvalidParametersError' })
    await a.setState(`${name}/repair`, { n: 5 })
    await t.rejects(call(`${name}/repair`, 'add'), { name: 'ActorError', message: /rolled back/ })
    t.equal(await call(`${name}/repair`, 'add', 1), 6)
    await a.erase(`${name}/erase`)
    t.equal(await call(`${name}/erase`, 'get'), 0)
  }
  await t.rejects(a.setState('job/x', {}), { name: 'AdmissionError' })
  await t.rejects(a.kill('nobody/x'), { name: 'NotFoundError' })
})

t.test('a renamed field is still there after a rollback', async t => {
  await deploy(counters('count'))
  for (const name of names) {
    t.equal(await call(`${name}/repair`, 'get'), 0)
    t.strictSame((await a.getState(`${name}/repair`)).state, { n: 6 })
    await logged(`${name}/repair`, /does not know: n\./)
    await call(`${name}/repair`, 'add', 1)
  }
  await deploy(counters('n'))
  for (const name of names) t.equal(await call(`${name}/repair`, 'get'), 6)
})

t.test('stack traces and failing timers reach the log', async t => {
  await t.rejects(call('fenced/timer', 'later', 'absent'), { name: 'InvalidParametersError', message: /not a method/ })
  await call('fenced/timer', 'later', 'broken')
  await logged('fenced/timer', /RangeError: out of bounds\n +at .*brokenHandler/)
  await logged('fenced/timer', /timer soon of fenced\/timer failed/)
  await a.erase('fenced/timer')
})

t.test('a stuck activation is killed without disturbing its process', async t => {
  for (const name of names) {
    const address = `${name}/stuck`
    await call(address, 'add', 3)
    const pid = await call(address, 'pid')
    const stuck = t.rejects(call(address, 'hang'), { name: 'OutcomeUnknownError', message: /killed/ })
    await logged(address, /hanging/)
    t.equal((await a.kill(address)).length, 1)
    await stuck
    t.equal(await call(address, 'get'), 3)
    t.equal(await call(address, 'pid'), pid)
  }
})

t.test('a denial names the command that grants it, and a change of policy reaches running actors', async t => {
  const server = createServer((_, response) => response.end('hello')).listen(0, '127.0.0.1')
  t.teardown(() => server.close().closeAllConnections())
  await once(server, 'listening')
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/`
  const file = path(folder, 'data', 'text')
  await mkdir(path(folder, 'data'))
  await writeFile(file, 'given')
  const network = { name: 'ActorError', message: /mesh policy --network (soft,fenced|fenced,soft) --add$/ }
  await t.rejects(call('soft/stuck', 'fetch', url), network)
  await t.rejects(call('soft/stuck', 'read', file), { message: /mesh policy --read \w+=\S+text,\w+=\S+text --add$/ })
  await logged('soft/stuck', /mesh policy --read/)
  t.notMatch((await Array.fromAsync(a.logs('soft/stuck'))).map(line => line.text).join('\n'), /--allow-/)

  await a.policy({ network: names, read: names.map(name => ({ name, path: file })) })
  for (const name of names) {
    t.equal(await call(`${name}/stuck`, 'fetch', url), 'hello')
    t.equal(await call(`${name}/stuck`, 'read', file), 'given')
    t.equal(await call(`${name}/stuck`, 'get'), 3, 'the state has moved to the new process')
  }
  const pid = await call('soft/stuck', 'pid')
  await a.policy({ stall: 20, addons: ['unrelated'] })
  t.equal(await call('soft/stuck', 'pid'), pid, 'a change that needs no new process starts none')
  await b.policy({ network: [] })
  await t.rejects(call('soft/stuck', 'fetch', url), network)
})
