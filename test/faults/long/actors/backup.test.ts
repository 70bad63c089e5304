// starts processes
// Backs up a mesh under load, destroys it, and restores it into a new one. GRADMESH_TEST_ACTORS sets the number of actors.
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { readExport } from '../../../../cli/export-file.ts'
import { createRng } from '../../../../common/index.ts'
import { Cluster, type ClusterNode, jsonLines, spec, until, Watch } from '../../../processes/cluster.ts'

const ACTORS = Number(process.env['GRADMESH_TEST_ACTORS'] ?? 2500)
const CALLERS = 8
const SEED = 'backup'
const TIMEOUT_MS = 300_000 + ACTORS * 20
t.setTimeout(TIMEOUT_MS)
t.comment(`seed ${SEED}, ${ACTORS} actors`)

const source = (edition: number) => `
import { actor } from 'gradmesh'
const state = { '~standard': { version: 1, vendor: 'test', validate: ({ n = 0 }) => ({ value: { n } }) } }
const calls = {
  add: ({ state }, by) => (state.n += by),
  edition: () => ${edition},
  later: ({ schedule }) => schedule('reminder', { after: 86_400_000, call: 'add', argument: 7 })
}
export const Counter = actor('counter', { state, calls })
export const Account = actor('account', { state, calls })
export const Cache = actor('cache', { identity: 'soft', state, calls })
export const Worker = actor('worker', {
  identity: 'fenced',
  calls: { ping: () => 'pong' },
  run: async ({ inbox }) => { for await (const message of inbox) await message.handle() }
})
`

const folder = await mkdtemp(join(tmpdir(), 'gradmesh-backup-'))
t.teardown(() => rm(folder, { recursive: true, force: true }))
const file = join(folder, 'mesh.backup')

async function start(t: Test): Promise<Cluster> {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  await cluster.join('a', ['--no-mdns'])
  await Promise.all(['b', 'c'].map(name => cluster.join(name, ['--no-mdns'])))
  await cluster.members(3)
  return cluster
}

/** Runs a command that must succeed, and returns its records. */
async function mesh(cluster: Cluster, ...args: string[]): Promise<any[]> {
  const { child, output } = cluster.command([...args, '--json', '--node', join(cluster.folder, 'b')])
  const [code] = await once(child, 'close')
  if (code !== 0) throw new Error(`mesh ${args.join(' ')} ended with ${code}: ${output()}`)
  return jsonLines(output())
}

async function modelOf({ client }: ClusterNode, job: string): Promise<Buffer> {
  return Buffer.concat(await Array.fromAsync(client.file(job, 'model.onnx', { purpose: 'temporary' })))
}

function reportMemory(t: Test, cluster: Cluster): void {
  if (process.platform !== 'linux') return
  const peaks = cluster.nodes.map(node => /VmHWM:\s*(\d+)/.exec(readFileSync(`/proc/${node.process.pid}/status`, 'utf8'))![1])
  t.comment(`peak memory of the nodes: ${peaks.map(kiB => `${Math.round(Number(kiB) / 1024)} MiB`).join(', ')}`)
}

t.test('a mesh is backed up under load, destroyed and restored', { timeout: TIMEOUT_MS }, async t => {
  const old = await start(t)
  const { client } = old.nodes[0]!
  const { job } = await client.submit(spec({ trainers: 1, epochs: 1, data: 'digits?train=64&test=16' }))
  for (const edition of [1, 2]) {
    await writeFile(join(folder, 'actors.mjs'), source(edition))
    await mesh(old, 'deploy', join(folder, 'actors.mjs'))
  }
  await client.actors.policy({ memory: 777, env: [{ name: 'cache', variable: 'KEY', value: 'xyzzy', secret: true }] })
  await client.retention({ maxJobs: 123 })

  /** The last acknowledged value of each actor. The counters are in partitions, and the accounts have records of their own. */
  const acknowledged = new Map<string, number>()
  for (let first = 0; first < ACTORS; first += 2000) {
    const numbers = Array.from({ length: Math.min(2000, ACTORS - first) }, (_, i) => first + i)
    await client.actors.import(numbers.map(n => ({ address: `counter/${n}`, version: 1, state: { n }, storage: 'partition' })))
    for (const n of numbers) acknowledged.set(`counter/${n}`, n)
  }
  await client.actors.call('account/0', 'later', null)
  await client.actors.call('account/1', 'add', 1)
  await client.actors.call('cache/x', 'add', 5)
  await client.actors.call('worker/x', 'ping', null)
  await new Watch(client, job).over
  await client.pin(job)
  const before = {
    model: await modelOf(old.nodes[0]!, job),
    job: await client.job(job),
    deployments: await client.actors.deployments(),
    timers: (await client.actors.getState('account/0')).timers
  }

  let calls = 0
  let loading = true
  const load = Array.from({ length: CALLERS }, async (_, caller) => {
    const random = createRng(`${SEED}/${caller}`)
    for (let i = 0; loading; i++) {
      // Some calls create actors.
      const address = [`counter/${random.int(ACTORS)}`, `account/${random.int(20)}`, `counter/new-${caller}-${i}`][i % 3]!
      const n = (await old.nodes[i % 2]!.client.actors.call(address, 'add', 1)) as number
      acknowledged.set(address, Math.max(n, acknowledged.get(address) ?? 0))
      calls++
    }
  })
  await Promise.race([until('the load to begin', () => calls >= 100), ...load])
  const [required, callsBefore] = [new Map(acknowledged), calls]
  const written = (await mesh(old, 'backup', file, '--results')).at(-1)
  loading = false
  await Promise.all(load)
  t.comment(`${calls - callsBefore} calls were acknowledged during the backup`)
  t.ok(calls > callsBefore + CALLERS, 'the mesh answered calls during the backup')
  t.match(written, { type: 'backup', deployments: 4, jobs: 1 })
  reportMemory(t, old)
  await old.close()

  const fresh = await start(t)
  const restored = fresh.nodes[2]!.client
  const interrupted = fresh.command(['restore', file, '--node', join(fresh.folder, 'a')])
  await until('the restore to begin', async () => (await restored.actors.list({ limit: 1 })).actors.length > 0)
  interrupted.child.kill('SIGKILL')
  t.match((await mesh(fresh, 'restore', file)).at(-1), { type: 'restored', actors: written.actors, kept: 0, withoutCode: 0 })
  reportMemory(t, fresh)

  await t.test('every write that was acknowledged before the backup is restored and replicated', { timeout: TIMEOUT_MS }, async t => {
    await until('the run loop to start', async () => (await restored.actors.actors()).some(({ address }) => address === 'worker/x'))
    t.equal(await restored.actors.call('cache/x', 'add', 0), 5)
    await mesh(fresh, 'state', 'export', join(folder, 'all.jsonl'))
    const found = new Map<string, number | undefined>()
    for await (const batch of readExport(join(folder, 'all.jsonl')))
      for (const { address, state } of batch) found.set(address, (state as { n: number } | undefined)?.n)
    t.equal(found.size, written.actors)
    const wrong = [...required].filter(([address, n]) => !(found.get(address)! >= n && found.get(address)! <= acknowledged.get(address)!))
    t.same(wrong.slice(0, 10), [])
    await fresh.nodes[1]!.kill()
    await until('the death to be noticed', async () => (await restored.status()).members.some(({ state }) => state === 'dead'))
    let same = 0
    for await (const { address, state } of restored.actors.export({ prefix: 'counter/' }))
      if ((state as { n: number }).n === found.get(address)) same++
    t.equal(same, [...found.keys()].filter(address => address.startsWith('counter/')).length)
    for (const address of ['counter/1', 'account/1']) t.equal(await restored.actors.call(address, 'add', 1), (found.get(address) ?? 0) + 1)
  })

  await t.test('the timers, deployments, settings, jobs and pinned results are there', { timeout: TIMEOUT_MS }, async t => {
    t.equal(before.timers.length, 1)
    t.same((await restored.actors.getState('account/0')).timers, before.timers)
    t.same(await restored.actors.deployments(), before.deployments)
    t.equal(await restored.actors.call('account/2', 'edition', null), 2)
    await restored.actors.rollBack('counter', { now: true })
    t.equal(await restored.actors.call('counter/unused', 'edition', null), 1)
    t.match(await restored.actors.policy(), { memory: 777 })
    t.match(await restored.retention(), { maxJobs: 123, jobs: [{ job, kept: ['pinned'] }] })
    const { spec, step, samples, finished } = before.job
    t.match(await restored.job(job), { state: 'done', spec, step, samples, finished })
    t.ok(before.model.equals(await modelOf(fresh.nodes[2]!, job)))
  })

  await t.test('a second restore keeps what has changed since, and says so', { timeout: TIMEOUT_MS }, async t => {
    const value = await restored.actors.call('counter/1', 'add', 0)
    const { child, output } = fresh.command(['restore', file, '--node', join(fresh.folder, 'c')])
    t.same(await once(child, 'close'), [0, null])
    t.match(output(), /warning: account\/1, counter\/1, the deployment counter already existed with other content/)
    t.match(output(), /KEY is not set; run: mesh env cache --secret KEY/)
    t.equal(await restored.actors.call('counter/1', 'add', 0), value)
  })
})
