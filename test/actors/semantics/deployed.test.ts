// starts processes
// Ordinary actor code in a real sandbox process.
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import t from 'tap'
import { connect, createActorToken, join, serveHttp, Training } from '../../../index.ts'
import { until } from '../meshes.ts'

t.setTimeout(240_000)

const CHECKS = `interface Limit { most: number }

export function check(): never {
  throw Object.assign(new RangeError('too far'), { code: 51 })
}
`
const ACTORS = `import { actor, event } from 'gradmesh'
import { setTimeout as sleep } from 'node:timers/promises'
import { check } from './lib/checks.ts'
function compute(ms) {
  const start = process.cpuUsage()
  while (process.cpuUsage(start).user < ms * 1000) for (let i = 0; i < 1e5; i++);
}
export const Doc = actor('doc', {
  identity: 'soft',
  state: event(),
  calls: {
    fail: () => check(),
    code: ({ at }) => at(Doc, 'other').call('fail').catch(error => error.cause.code),
    write: ({ state }, value) => void (state.body = new Uint8Array(1_000_000).fill(value)),
    remind: ({ schedule }, name) => schedule(name, { after: 1e9, call: 'read' }),
    read: ({ state }) => state.body.at(-1)
  }
})
export const Task = actor('task', {
  create: () => ({ calls: 0 }),
  calls: {
    count: ({ state }) => ++state.calls,
    now: () => compute(50),
    later: () => sleep(200).then(() => compute(50)),
    async forever() { for (;;) await new Promise(resolve => process.nextTick(resolve)) }
  }
})
`

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-semantics-'))
const node = await join({ stateDir: path(folder, 'state'), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1 })
t.teardown(async () => {
  await node.close()
  await rm(folder, { recursive: true, force: true, maxRetries: 10 })
})
await mkdir(path(folder, 'lib'))
await writeFile(path(folder, 'lib/checks.ts'), CHECKS)
await writeFile(path(folder, 'actors.ts'), ACTORS)
await node.deploy(path(folder, 'actors.ts'))
const call = (address: string, method: string, argument?: unknown) => node.actors.call(address, method, argument, { deadline: 40_000 })

t.test('an exception keeps its fields, and its stack names source lines', async t => {
  const error: any = await call('doc/a', 'fail').catch(error => error)
  t.same([error.name, error.cause.name, error.cause.code], ['ActorError', 'RangeError', 51])
  t.equal(await call('doc/a', 'code'), 51)
  const log = async () => (await Array.fromAsync(node.actors.logs('doc/a'))).map(line => line.text).join('\n')
  await until('the log line', async () => (await log()).includes('too far'))
  t.match(await log(), /at check \(lib\/checks\.ts:4:23\)\n.*\(actors\.ts:12:17\)/)
})

t.test('over HTTP, only an actor token does not get those fields', async t => {
  const secret = 'a-token-for-this-test-only-0123456789'
  const server = await serveHttp(node, { port: 0, token: secret })
  t.teardown(() => server.close())
  const failure = async (token: string) => {
    const client = await connect(server.url, { token })
    return await client
      .at<{ fail(): void }>({ name: 'doc' }, 'a')
      .call('fail')
      .catch(error => [error.name, error.cause?.code])
  }
  t.same(await failure(secret), ['ActorError', 51])
  t.same(await failure(createActorToken(secret, { actors: ['doc'] })), ['ActorError', undefined])
})

t.test('timers whose names are cut inside a character stay apart', async t => {
  const names = ['😀', '🥳'].map(text => text.slice(0, 1))
  for (const name of names) await call('doc/timers', 'remind', name)
  t.same(
    (await node.actors.getState('doc/timers')).timers.map(timer => timer.name),
    names
  )
})

t.test("a client's call of a type that it cannot use ends with the reason", async t => {
  const invite = await node.invite({ ttl: 600_000 })
  const client = await join({ client: true, invite, stateDir: path(folder, 'client'), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false })
  t.teardown(() => client.close())
  await t.rejects(client.at(Training, 'first').call('status'), /a program calls train/)
  await t.rejects(Array.fromAsync(client.at(Training, 'first').stream('follow')), /a program calls train/)
  await t.rejects(client.at<any>({ name: 'absent' }, 'a').call('get'), { name: 'NotFoundError' })
})

t.test('idle actors make room before the memory limit, except those that would lose something', async t => {
  await call('task/kept', 'count')
  const keys = Array.from({ length: 120 }, (_, i) => i)
  for (const i of keys) await call(`doc/${i}`, 'write', i)
  t.same(await Promise.all(keys.map(i => call(`doc/${i}`, 'read'))), keys)
  t.equal(await call('task/kept', 'count'), 2)
})

t.test('many short turns are not a stall, but an endless one is', async t => {
  await node.actors.policy({ stall: 0.7 })
  for (const method of ['now', 'later']) await t.resolves(Promise.all(Array.from({ length: 30 }, (_, i) => call(`task/${i}`, method))))
  await t.rejects(call('task/0', 'forever'), { name: 'OutcomeUnknownError', message: /without yielding/ })
})
