import { once } from 'node:events'
import { existsSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { createServer, request } from 'node:http'
import { tmpdir } from 'node:os'
import { basename, dirname, join } from 'node:path'
import { setImmediate } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { ControlClient } from '../../cli/control/client.ts'
import { findNode, requireNode } from '../../cli/control/discover.ts'
import { serveEmbedded } from '../../cli/control/embedded.ts'
import { serveControl } from '../../cli/control/server.ts'
import { InvalidParametersError, OverloadedError } from '../../common/index.ts'
import { version } from '../../jobs/version.ts'
import { jobSpec } from '../../library/job-spec.ts'
import type { JobEvent } from '../../node/service-types.ts'
import { MAX_REQUEST_BYTES, socketPath, tokenPath } from '../../web/protocol.ts'
import { FakeNode, goodFiles, goodRun } from './fake-node.ts'

const spec = jobSpec({ model: 'lenet', data: 'digits' }, '/')

function folder(t: Test): string {
  const path = mkdtempSync(join(tmpdir(), 'gm-'))
  t.teardown(() => rmSync(path, { recursive: true, force: true }))
  return path
}

async function serve(t: Test, init = {}) {
  const stateDir = folder(t)
  const node = new FakeNode({ stateDir, ...init })
  const server = await serveControl({ folder: stateDir, service: node })
  t.teardown(() => server.close())
  return { node, server, client: new ControlClient(server.path) }
}

t.test('a client over the socket is the service itself', async t => {
  const { node, server, client } = await serve(t, { events: goodRun(), files: goodFiles })
  t.equal(statSync(server.path).mode & 0o777, 0o600)
  t.same(await client.ping(), { pid: process.pid, version })
  t.same(await client.submit(spec), { job: 'job-1', warnings: [] })
  t.same(node.submitted, [spec])
  t.same(await client.status(), await node.status())
  t.same(await client.jobs(), await node.jobs())
  t.same(await client.job('job-1'), await node.job('job-1'))
  t.same(await all(client.follow('job-1')), goodRun(), 'and ends with the final state')
  t.same(await all(client.follow('job-1', { from: 3, live: false })), goodRun().slice(3))
  t.same(await client.files('job-1'), await node.files('job-1'))
  const bytes = Buffer.concat(await all(client.file('job-1', 'checkpoints/000004/model.safetensors')))
  t.equal(bytes.toString(), 'weights and weights')
  t.equal(await client.invite({ ttl: 60_000 }), 'invite-60000')
  await client.stop('job-1')
  await client.leave()
  t.same(
    node.calls.filter(call => !call.startsWith('file')),
    ['stop', 'leave']
  )
})

t.test('errors arrive as what they were', async t => {
  const { node, client } = await serve(t)
  node.refusal = new InvalidParametersError('--data names no folder')
  await t.rejects(client.submit(spec), { name: 'InvalidParametersError', message: '--data names no folder', exitCode: 2 })
  node.refusal = new OverloadedError('too many jobs')
  await t.rejects(client.submit(spec), { name: 'OverloadedError', retryable: true, overloaded: true })
  const missing = { name: 'NotFoundError', message: "no job is called 'nope/../x'" }
  await t.rejects(client.job('nope/../x'), missing)
  await t.rejects(all(client.follow('nope/../x')), missing, 'also in a stream')
  await t.rejects(all(client.file('nope/../x', 'model.onnx')), missing)
  await t.rejects(all(client.file('job-1', 'nope')), { name: 'NotFoundError' })
})

t.test('a follower sees events as they happen and can stop', async t => {
  const { node, client } = await serve(t, { events: goodRun().slice(0, 3) })
  await client.submit(spec)
  const controller = new AbortController()
  const seen: JobEvent[] = []
  await t.rejects(
    async () => {
      for await (const event of client.follow('job-1', { signal: controller.signal })) {
        seen.push(event)
        if (seen.length === 3) node.emit({ type: 'resumed', job: 'job-1' })
        if (seen.length === 4) controller.abort()
      }
    },
    { name: 'AbortedError' }
  )
  t.same(
    seen.map(event => event.type),
    ['state', 'generation', 'state', 'resumed']
  )
})

t.test('figures of a run that diverged arrive as what they are', async t => {
  const [metrics] = goodRun().filter(event => event.type === 'metrics')
  const { node, client } = await serve(t, { events: [{ ...metrics, loss: Number.NaN }] })
  await client.submit(spec)
  t.match(await all(client.follow('job-1', { live: false })), [{ type: 'metrics', loss: Number.NaN }])
  const status = await node.job('job-1')
  node.job = async () => ({ ...status, loss: Number.NaN })
  t.same((await client.job('job-1')).loss, Number.NaN)
  t.same((await client.jobs())[0]?.loss, Number.NaN)
  t.same((await client.status()).jobs[0]?.loss, Number.NaN)
})

t.test('a node that goes away in the middle is told from one that was never there', async t => {
  const { server, client } = await serve(t, { events: goodRun().slice(0, 3) })
  await client.submit(spec)
  let events = 0
  await t.rejects(
    async () => {
      for await (const _ of client.follow('job-1')) if (++events === 3) void server.close()
    },
    { name: 'UnreachableError', message: /the node is closing/ }
  )
  await t.rejects(client.status(), { name: 'UnreachableError', message: /start one with mesh join/ })
})

t.test('a file that is cut short is no file', async t => {
  const { node, client } = await serve(t, { files: goodFiles })
  await client.submit(spec)
  node.file = async function* () {
    yield Buffer.alloc(1)
    await setImmediate()
    throw new Error('the disk failed')
  }
  await t.rejects(all(client.file('job-1', 'model.onnx')), { name: 'UnreachableError' })
})

t.test('requests that are none are refused and harm nothing', async t => {
  const { server, client } = await serve(t)
  t.match(await raw(server.path, 'GET', '/v9/status'), { status: 500, body: { error: { name: 'VersionError' } } })
  t.match(await raw(server.path, 'GET', '/v1/nothing'), { status: 404, body: { error: { name: 'NotFoundError' } } })
  t.match(await raw(server.path, 'DELETE', '/v1/jobs'), { status: 404 })
  t.match(await raw(server.path, 'POST', '/v1/jobs//stop'), { body: { error: { message: /^(?!.*control socket)/ } } })
  t.match(await raw(server.path, 'GET', '/v1/jobs/%zz'), { status: 500 })
  t.match(await raw(server.path, 'POST', '/v1/jobs', '[1'), { status: 400, body: { error: { name: 'InvalidParametersError' } } })
  t.match(await raw(server.path, 'POST', '/v1/invite', '{"ttl":"1"}'), { status: 400 })
  t.match(await raw(server.path, 'POST', '/v1/jobs', ' '.repeat(MAX_REQUEST_BYTES + 1)), {
    status: 413,
    body: { error: { name: 'TooLargeError' } }
  })
  t.match(await raw(server.path, 'GET', '/v1/jobs/job-1/events?from=-1'), { status: 400 })
  t.same(await client.ping(), { pid: process.pid, version })
})

t.test('the socket asks for the token that lies beside it, which only its user can read', async t => {
  const { server, client } = await serve(t)
  const refused = { status: 400, body: { error: { name: 'AdmissionError', message: /token/ } } }
  t.match(await raw(server.path, 'GET', '/v1/status', undefined, ''), refused)
  t.match(await raw(server.path, 'POST', '/v1/leave', '{}', 'a'.repeat(64)), refused)
  const path = tokenPath(dirname(server.path))
  t.equal(statSync(path).mode & 0o777, 0o600)
  t.same(await client.ping(), { pid: process.pid, version })
  await server.close()
  t.notOk(existsSync(path), 'and goes with it')
})

t.test('actors through the socket are the service itself', async t => {
  const { node, client } = await serve(t)
  const { actors } = node
  t.match(await client.actors.deploy(new Uint8Array(3), { name: 'counter', now: true }), { names: ['counter'], known: 2 })
  t.match(await client.actors.rollBack('counter', { to: 'abcdef' }), { names: ['counter'] })
  t.same(await client.actors.undeploy('counter'), { known: 2, members: 3 })
  t.same(await client.actors.deployments(), await actors.deployments())
  t.same(await client.actors.actors(), await actors.actors())
  t.match(await client.actors.processes(), [{ pid: 4242 }])
  t.same(await all(client.actors.logs('counter/a')), await all(actors.logs('counter/a')))
  t.same(await client.actors.policy({ memory: 512 }), {
    network: [],
    childProcesses: [],
    addons: [],
    read: [],
    write: [],
    memory: 512,
    cpus: 2,
    stall: 5
  })
  const value = await client.actors.call('counter/a b', 'add', { by: 1 })
  t.same(value, { n: 3, raw: { base64: 'AQI=' }, large: '1152921504606846976' }, 'with what JSON has no form for in one that it has')
  await client.actors.erase('counter/a b')
  t.same(actors.calls, [
    ['deploy', true, 'counter', true],
    ['rollBack', 'counter', 'abcdef', false],
    ['undeploy', 'counter'],
    ['call', 'counter/a b', 'add', { by: 1 }],
    ['erase', 'counter/a b']
  ])
  await client.actors.call('counter/a', 'add', undefined)
  t.strictSame(actors.calls.at(-1), ['call', 'counter/a', 'add', undefined], 'what is left out is not null')
  await t.rejects(client.actors.undeploy('nothing'), { name: 'NotFoundError' })
})

t.test('an answer that is not of this protocol is one clear error', async t => {
  const path = join(folder(t), 'control.sock')
  const server = createServer((_, response) => response.end('<html>'))
  await new Promise<void>(resolve => server.listen(path, resolve))
  t.teardown(() => server.close())
  await t.rejects(new ControlClient(path).status(), { name: 'MalformedError', message: /not JSON/ })
})

t.test('the first node that answers is found; sockets of dead processes are passed over', async t => {
  const base = folder(t)
  t.equal(await findNode({ base: join(base, 'absent') }), undefined)
  await t.rejects(requireNode({ base }), { name: 'NotFoundError', message: /mesh join/ })

  mkdirSync(join(base, 'node'))
  writeFileSync(join(base, 'node', 'control.sock'), '')
  const start = async (name: string) => {
    const node = new FakeNode({ stateDir: join(base, name) })
    const server = await serveControl({ folder: node.stateDir, service: node })
    t.teardown(() => server.close())
    return server
  }
  await start('embedded-0000-1')
  t.match(await findNode({ base }), { name: 'embedded-0000-1' })
  t.equal(await findNode({ base, embedded: false }), undefined)
  await start('node-10')
  const second = await start('node-2')
  t.match(await findNode({ base }), { name: 'node-2', folder: join(base, 'node-2') })
  t.match(await findNode({ base, node: 'node-10' }), { name: 'node-10' })
  t.match(await findNode({ base, node: join(base, 'node-10') }), { name: 'node-10' })
  await t.rejects(findNode({ base, node: 'node' }), { name: 'NotFoundError', message: /no node called 'node' runs.*node-10/ })
  const cwd = process.cwd()
  process.chdir(base)
  try {
    t.match(await findNode({ base: join(base, 'none'), node: 'node-10' }), { name: 'node-10' }, 'a relative folder needs no slash')
  } finally {
    process.chdir(cwd)
  }
  await second.close()
  t.match(await findNode({ base }), { name: 'node-10' })
})

t.test('a node that runs and does not answer is not taken for none', async t => {
  const base = folder(t)
  mkdirSync(join(base, 'node'))
  const silent = createServer(() => {})
  await new Promise<void>(resolve => silent.listen(join(base, 'node', 'control.sock'), resolve))
  t.teardown(() => silent.close())
  const refused = { name: 'UnreachableError', message: /this machine's node is running but does not answer \(.*within 100 ms\)/ }
  await t.rejects(findNode({ base, timeoutMs: 100 }), refused)
  await t.rejects(findNode({ base, node: 'node', timeoutMs: 100 }), refused)
  const other = new FakeNode({ stateDir: join(base, 'node-2') })
  const server = await serveControl({ folder: other.stateDir, service: other })
  t.teardown(() => server.close())
  t.match(await findNode({ base, timeoutMs: 100 }), { name: 'node-2' }, 'another one will do')
})

t.test('a mesh inside a command is found beside the nodes, and cleans up after those of this machine that were killed', async t => {
  const base = folder(t)
  const service = new FakeNode({ stateDir: join(base, 'node') })
  const first = await serveEmbedded(base, service)
  const own = basename(dirname(first.path))
  t.match(await findNode({ base }), { name: own })
  await first.close()
  t.same(readdirSync(base), ['node'])

  const [killed, alive] = [1, 2].map(pid => own.replace(/\d+$/, String(pid))) as [string, string]
  const elsewhere = own.startsWith('embedded-0000') ? 'embedded-0001-3' : 'embedded-0000-3'
  for (const name of [killed, elsewhere]) {
    mkdirSync(join(base, name))
    writeFileSync(join(base, name, 'control.sock'), '')
  }
  mkdirSync(join(base, alive))
  const other = await serveControl({ folder: join(base, alive), service })
  t.teardown(() => other.close())
  const server = await serveEmbedded(base, service)
  t.same(readdirSync(base).sort(), [alive, own, elsewhere, 'node'].sort())
  await server.close()
  t.same(readdirSync(base).sort(), [alive, elsewhere, 'node'].sort())
})

t.test('a change that is in progress when the node closes has an unknown outcome', async t => {
  const { node, server, client } = await serve(t)
  const invite = ({ signal }: { signal: AbortSignal }) =>
    new Promise((_, reject) => {
      signal.addEventListener('abort', () => reject(signal.reason))
      void server.close()
    })
  Object.assign(node, { invite })
  await t.rejects(client.invite({ ttl: 1000 }), { name: 'OutcomeUnknownError', message: /the node is closing/ })
})

t.test('a stale socket is replaced, and closing removes it', async t => {
  const stateDir = folder(t)
  writeFileSync(join(stateDir, 'control.sock'), '')
  const server = await serveControl({ folder: stateDir, service: new FakeNode({ stateDir }) })
  t.ok(statSync(server.path).isSocket())
  await server.close()
  t.throws(() => statSync(server.path), { code: 'ENOENT' })
})

t.test('a path too long for a socket is refused in words', async t => {
  t.throws(() => socketPath(`/${'x'.repeat(120)}`), { name: 'InvalidParametersError', message: /too long for its control socket/ })
})

async function all<T>(items: AsyncIterable<T>): Promise<T[]> {
  const list: T[] = []
  for await (const item of items) list.push(item)
  return list
}

function raw(
  socketPath: string,
  method: string,
  path: string,
  body?: string,
  token = readFileSync(tokenPath(dirname(socketPath)), 'utf8')
): Promise<{ status: number; body: any }> {
  return new Promise((resolve, reject) => {
    const outgoing = request({ socketPath, method, path, headers: { authorization: `Bearer ${token}` } }, async response => {
      const chunks = await all(response as AsyncIterable<Buffer>)
      resolve({ status: response.statusCode ?? 0, body: JSON.parse(Buffer.concat(chunks).toString()) })
    })
    outgoing.once('error', reject)
    outgoing.end(body)
  })
}

t.test('a command refuses a node that is too old, which its status shows if its ping does not', async t => {
  const stateDir = folder(t)
  let release = '0.8.0'
  const server = createServer((request, response) => {
    response.end(JSON.stringify(request.url === '/v1/ping' ? { pid: 1 } : { version: release, jobs: [] }))
  })
  await once(server.listen(socketPath(stateDir)), 'listening')
  t.teardown(() => void server.close())
  await t.rejects(findNode({ base: stateDir, node: stateDir }), { name: 'VersionError', message: /runs release 0\.8\.0, .* restart it/ })
  release = version
  t.match(await findNode({ base: stateDir, node: stateDir }), { folder: stateDir })
})
