// starts processes
// An application's path to deployed actors: mesh dev, mesh token, calls over HTTP and connect(), on two real nodes.
import { deepStrictEqual } from 'node:assert'
import { execFile, spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdtemp, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import t from 'tap'
import { ControlClient } from '../../../../cli/control/client.ts'
import { connect, createActorToken, join, Model, serveHttp } from '../../../../index.ts'
import { Predictor } from '../../../../inference/index.ts'
import { serveControl } from '../../../../web/control-socket.ts'
import { spec, until } from '../../../processes/cluster.ts'
import { call } from '../../../web/client.ts'

t.setTimeout(300_000)

const launcher = fileURLToPath(new URL('../../../../cli/launcher.mjs', import.meta.url))
const Box = { name: 'box' }
const patient = { deadline: 60_000 }
const module = `
import { actor } from 'gradmesh'
import { greeting } from './greeting.ts'
const any = { '~standard': { version: 1, vendor: 'test', validate: value => ({ value }) } }
export const Box = actor('box', {
  identity: 'fenced',
  state: { schema: any, initial: () => ({ items: new Map() }) },
  events: { put: any },
  calls: {
    greet: ({ key }) => { console.log('greeted', greeting); return greeting + ' ' + key },
    echo: (_, value) => value,
    put: ({ state, emit }, [name, value]) => { state.items.set(name, value); emit('put', value) },
    all: ({ state }) => state.items,
    async *count(_, last) { for (let n = 1n; n <= last; n++) yield n; if (last > 2) throw new Error('too many') }
  }
})
`

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-calls-'))
const options = { listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1 }
const a = await join({ ...options, stateDir: path(folder, 'a') })
const b = await join({ ...options, stateDir: path(folder, 'b'), invite: await a.invite({ ttl: 600_000 }) })
const control = await serveControl({ folder, service: a })
const server = await serveHttp(b, { port: 0, allowedOrigins: ['https://app.example'] })
t.teardown(async () => {
  await Promise.all([server.close(), control.close()])
  await Promise.all([a.close(), b.close()])
  await rm(folder, { recursive: true, force: true, maxRetries: 10 })
})
for (const node of [a, b]) {
  await until('the nodes to see each other', async () => (await node.status()).members.filter(m => m.state === 'alive').length === 2)
}
const withToken = options => ({ url: server.url, token: createActorToken(server.token, { actors: ['box'], ...options }) })
const post = (client, route, body, headers) => call(client, `/actors/${route}?deadline=60000`, { method: 'POST', body, headers })

t.test('mesh dev deploys each save, survives a mistake and shows the logs', async t => {
  // Editors save by renaming a new file over the old one.
  const save = async text => {
    await writeFile(path(folder, 'new'), text)
    await rename(path(folder, 'new'), path(folder, 'greeting.ts'))
  }
  await writeFile(path(folder, 'box.ts'), module)
  await save("export const greeting = 'hello'")
  const dev = spawn(process.execPath, [launcher, 'dev', 'box.ts', '--node', folder], { cwd: folder })
  t.teardown(() => dev.kill('SIGKILL'))
  let output = ''
  for (const stream of [dev.stdout, dev.stderr]) stream.on('data', text => (output += text))
  const printed = pattern => until(`${pattern} in the output`, () => pattern.test(output))
  const greet = () => b.actors.call('box/a', 'greet', undefined, patient)
  await printed(/deployed: box/)
  t.equal(await greet(), 'hello a')
  await printed(/ box(\/a)? greeted hello/)
  await save('export const greeting = ')
  await printed(/cannot be bundled: greeting\.ts:1/)
  t.equal(await greet(), 'hello a')
  await save("export const greeting = 'hi'")
  await until('the new code to answer', async () => (await greet()) === 'hi a')
  await printed(/greeted hi/)
  dev.kill('SIGINT')
  t.match((await once(dev, 'exit'))[0], 0)
})

t.test('POST /actors/NAME/KEY/METHOD takes and returns JSON', async t => {
  t.strictSame((await post(server, 'box/a%2Fb%20%C3%A4/greet')).json, { value: 'hi a/b ä' })
  const value = { $Map: [['v', { $Float32Array: [0.5, 1] }]] }
  t.strictSame((await post(server, 'box/a/echo', value)).json, { value })
  t.strictSame((await post(server, 'box/a/echo', '\ufeff1')).json, { value: 1 })
  t.strictSame((await post(server, 'box/a/echo')).json, {})
  const stream = await post(server, 'box/a/count', 2, { accept: 'application/x-ndjson' })
  t.equal(stream.text, '{"value":{"$BigInt":"1"}}\n{"value":{"$BigInt":"2"}}\n')
  for (const [route, body, status, message] of [
    ['box/a/echo', '{a', 400, /is not JSON/],
    ['box/a/echo', { $Set: 1 }, 400, /\$Set takes an array/],
    ['box/a/absent', 1, 404, /no method "absent"/],
    ['nobody/a/get', 1, 404, /nobody/],
    ['box/a/$erase', 1, 400, /reserved/]
  ]) {
    t.match(await post(server, route, body), { status, json: { error: { message } } }, route)
  }
})

t.test('a token from mesh token reaches only its actors, within its limits', async t => {
  const env = { ...process.env, GRADMESH_HTTP_TOKEN: server.token }
  const { stdout } = await promisify(execFile)(process.execPath, [launcher, 'token', '--actor', 'box/a', '--max-body', '100'], { env })
  const client = { url: server.url, token: stdout.trim() }
  t.equal((await post(client, 'box/a/greet')).json.value, 'hi a')
  t.match(await post(client, 'box/a/echo', `"${'x'.repeat(200)}"`), { status: 413, text: /limit of 100 bytes/ })
  for (const route of ['box/b/greet', 'box/a%2Fb/greet', 'other/a/greet']) t.equal((await post(client, route)).status, 403, route)
  for (const route of [
    '/v1/jobs',
    '/v1/invite',
    '/v1/actors/box%2Fa/erase',
    '/v1/actors/box%2Fa/state',
    '/v1/deployments',
    '/v1/session'
  ]) {
    for (const method of ['GET', 'POST']) t.equal((await call(client, route, { method })).status, 403, `${method} ${route}`)
  }
  t.equal((await post(client, 'box/a/$erase', 1, { accept: 'application/x-ndjson' })).status, 400)

  const [prefix, , signature] = client.token.split('.')
  const wider = withToken().token.split('.')[1]
  for (const token of [`${prefix}.${wider}.${signature}`, createActorToken('another-servers-token', { actors: ['box'] })]) {
    t.equal((await post({ url: server.url, token }, 'box/a/greet')).status, 401)
  }
  const slow = withToken({ rate: 0.001 })
  t.equal((await post(slow, 'box/a/greet')).status, 200)
  t.match(await post(slow, 'box/a/greet'), { status: 429, headers: { 'retry-after': /^\d+$/ }, text: /OverloadedError/ })
  t.equal((await post(client, 'box/a/greet')).status, 200, 'other tokens are not affected')

  const brief = withToken({ ttl: 2000 })
  t.match((await call(brief, '/actors/box/a/events/put')).text, /token (has )?expired/, 'a stream ends with its token')
  await until('the token to be refused', async () => (await post(brief, 'box/a/greet')).status === 401)
})

t.test('connect() and the control socket give handles that keep the types of values', async t => {
  const mesh = await connect(server.url, withToken({ maxBody: 3e6 }))
  const vector = Float32Array.from({ length: 500_000 }, (_, i) => i / 7)
  for (const [key, client] of Object.entries({ tcp: mesh, socket: new ControlClient(control.path).actors })) {
    const box = client.at(Box, key)
    deepStrictEqual(await box.call('echo', vector, patient), vector)
    const events = (await box.subscribe('put'))[Symbol.asyncIterator]()
    await box.call('put', ['when', new Date(5)], patient)
    t.strictSame((await events.next()).value, new Date(5))
    const waiting = events.next()
    await events.return()
    t.equal((await waiting).done, true, 'ending a subscription does not wait for an event')
    await a.actors.kill(`box/${key}`)
    deepStrictEqual(await box.call('all', undefined, { ...patient, idempotent: true }), new Map([['when', new Date(5)]]))
    t.strictSame(await Array.fromAsync(box.stream('count', 2)), [1n, 2n])
    await t.rejects(Array.fromAsync(box.stream('count', 3)), { name: 'ActorError', message: /too many/ })
  }
  await t.rejects(mesh.at({ name: 'other' }, 'a').call('get'), { name: 'AdmissionError' })
  const open = Array.fromAsync(await mesh.at(Box, 'a').subscribe('put'))
  mesh.close()
  await t.rejects(open, { name: 'AbortedError' })
  await t.rejects(connect(server.url, { token: 'wrong' }), { name: 'AdmissionError', message: /token is missing or wrong/ })
  process.env['GRADMESH_HTTP_TOKEN'] = server.token
  await t.rejects(
    connect(server.url, { token: undefined }),
    { message: /needs a token/ },
    "a missing token is not replaced by the server's"
  )
  delete process.env['GRADMESH_HTTP_TOKEN']
  await t.rejects(connect('localhost:1', { token: 'any' }), { name: 'InvalidParametersError' })
})

t.test('a deployed actor runs the model of a job, without grants', async t => {
  const code = `
    import { actor, Model } from 'gradmesh'
    export const Reader = actor('reader', { calls: { run: ({ at }, [job, inputs]) => at(Model, job).call('run', inputs) } })`
  await writeFile(path(folder, 'reader.ts'), code)
  await a.deploy(path(folder, 'reader.ts'))
  const { job } = await a.submit(spec({ model: 'mlp', data: 'digits?train=64&test=16', epochs: 1, trainers: 1 }))
  await until('the job to end', async () => (await a.job(job)).state === 'done')
  const { inputs, outputs } = await b.at(Model, job).call('describe', undefined, patient)
  const batch = { [inputs[0].name]: { data: Float32Array.from({ length: 2 * 784 }, (_, i) => Math.sin(i)), shape: [2, 1, 28, 28] } }
  const run = (job, inputs) => b.actors.call('reader/a', 'run', [job, inputs], patient)
  const reference = await Predictor.load(await buffer(a.file(job, 'model.onnx')))
  deepStrictEqual(await run(job, batch), await reference.run(batch))
  await reference.close()
  await t.rejects(run(job, {}), { name: 'InvalidParametersError', message: /input .* is missing/ })
  await t.rejects(run(job, { [inputs[0].name]: { data: 'text', shape: [4] } }), { name: 'InvalidParametersError', message: /typed array/ })
  await t.rejects(run(folder, batch), { name: 'NotFoundError' }, 'a path is not a job')
  t.strictSame((await run(job, batch))[outputs[0].name].shape, [2, 10], 'the model survives bad input')
})

t.test('a token that names methods or events permits only those', async t => {
  const [echo, listener] = [withToken({ methods: ['echo'] }), withToken({ events: ['put'] })]
  t.same((await post(echo, 'box/a/echo', 1)).json, { value: 1 })
  t.match(await post(echo, 'box/a/all'), { status: 403, json: { error: { message: /does not permit the method 'all'/ } } })
  t.equal((await call(echo, '/actors/box/a/events/put')).status, 403)
  t.equal((await post(listener, 'box/a/put', ['x', 1])).status, 403)
  t.equal((await post({ ...echo, token: echo.token.replace('actors2', 'actors1') }, 'box/a/echo', 1)).status, 401)
  t.throws(() => withToken({ methods: [] }), /would permit nothing/)
  t.throws(() => withToken({ methods: ['echo,all'] }), /not the name of one method/)
})

t.test('streams are also sent as server-sent events, and only a token for actors may be in the URL', async t => {
  const accept = { accept: 'text/event-stream' }
  const counted = await post(withToken({}), 'box/a/count', 1, accept)
  t.match(counted, { headers: { 'content-type': 'text/event-stream' }, text: /^data: \{"value":.*\}\n\nevent: end\ndata: \{\}\n\n$/ })
  t.match((await post(withToken({}), 'box/a/count', 3, accept)).text, /\nevent: error\ndata: \{"error":\{.*too many.*\n\n$/)
  const subscribe = (token: string) => fetch(`${server.url}/actors/box/sse/events/put?token=${token}`, { headers: accept })
  const reader = (await subscribe(withToken({ events: ['put'] }).token)).body!.pipeThrough(new TextDecoderStream()).getReader()
  await post(server, 'box/sse/put', ['x', 7])
  t.match((await reader.read()).value, /data: \{"value":7/)
  await reader.cancel()
  const { token: named } = await b.access.createToken({ name: 'carol', role: 'admin' })
  for (const token of [server.token, named]) t.equal((await subscribe(token)).status, 401)
})

t.test('an allowed origin may call actors, and use no other route', async t => {
  const origin = 'https://app.example'
  const allowed = { 'access-control-allow-origin': origin }
  const preflight = await call(server, '/actors/box/a/echo', { method: 'OPTIONS', headers: { origin, authorization: '' } })
  t.match(preflight, { status: 204, headers: { ...allowed, 'access-control-allow-headers': /authorization/ } })
  t.match(await post(withToken({}), 'box/a/echo', 1, { origin }), { status: 200, headers: allowed })
  t.match(await post(server, 'box/a/echo', 1, { origin, authorization: '' }), { status: 401, headers: allowed })
  t.equal((await post(server, 'box/a/echo', 1, { origin: 'https://other.example' })).status, 403)
  t.equal((await call(server, '/v1/status', { headers: { origin } })).status, 403)
  for (const invalid of ['*', 'app.example', `${origin}/page`])
    await t.rejects(serveHttp(b, { port: 0, allowedOrigins: [invalid] }), /an allowed origin must look like/)
})
