// runs long
import { appendFileSync, existsSync, mkdirSync, readdirSync, symlinkSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t, { type Test } from 'tap'
import type { JobEvent, JobSpec } from '../../node/service-types.ts'
import { JobHistory } from '../../web/history/job-history.ts'
import { type HttpOptions, serveHttp, serveRuns } from '../../web/index.ts'
import { commandLine } from '../../web/routes/commands.ts'
import { goodFiles, goodRun } from '../cli/fake-node.ts'
import { TestWorld } from '../cli/world.ts'
import { until } from '../processes/cluster.ts'
import { call } from './client.ts'

const job = 'job-1'
const spec = { model: 'mlp', data: 'digits' } as JobSpec

function metrics(trainer: string, step: number, more: object = {}): JobEvent {
  const times = { computeMs: 3, exchangeMs: 1, time: 1000 * step }
  return {
    type: 'metrics',
    job,
    trainer,
    rank: 0,
    step,
    epoch: 0,
    samples: step,
    loss: 1,
    samplesPerSecond: 10,
    bytesSent: 0,
    ...times,
    ...more
  }
}

function generation(number: number, ...members: string[]): JobEvent {
  return { type: 'generation', job, generation: number, members, reason: 'changed' }
}

function historyOf(events: JobEvent[]): JobHistory {
  const history = new JobHistory()
  for (const event of events) history.add(event)
  return history
}

function newWorld(t: Test): TestWorld {
  const world = new TestWorld()
  t.teardown(() => world.close())
  return world
}

async function serve(t: Test, options: HttpOptions = {}) {
  const node = await newWorld(t).node('node', { events: goodRun(), files: goodFiles })
  await node.submit(spec)
  const server = await serveHttp(node, { port: 0, ...options })
  t.teardown(() => server.close())
  return { node, server }
}

function writeRun(folder: string, lines: string[]): string {
  mkdirSync(folder, { recursive: true })
  writeFileSync(join(folder, 'config.json'), JSON.stringify({ job, spec }))
  writeFileSync(join(folder, 'metrics.jsonl'), lines.map(line => `${line}\n`).join(''))
  return folder
}

t.test('everything except the page itself requires the token', async t => {
  const { server, node } = await serve(t)
  t.match(server.url, /^http:\/\/127\.0\.0\.1:\d+$/)
  const page = await call(server, '/', { headers: { authorization: '' } })
  t.match(page, { status: 200, headers: { 'content-security-policy': /default-src 'none'/, 'x-content-type-options': 'nosniff' } })
  for (const authorization of ['', 'Bearer wrong']) {
    for (const path of ['/v1/status', '/v1/server', '/metrics', '/v1/jobs/job-1/files/model.onnx', '/package.json'])
      t.equal((await call(server, path, { headers: { authorization } })).status, 401, path)
    for (const path of ['/v1/leave', '/v1/session', '/v1/folders', '/v1/commands/train'])
      t.equal((await call(server, path, { body: {}, headers: { authorization } })).status, 401, path)
  }
  t.same(node.calls, [])
  t.same((await call(server, '/v1/status')).json, await node.status())
})

t.test('the cookie permits only downloads, which a browser never displays', async t => {
  const { server } = await serve(t)
  const [cookie] = (await call(server, '/v1/session', { body: {} })).headers['set-cookie']
  t.match(cookie, /HttpOnly; SameSite=Strict/)
  t.notOk(cookie.includes(server.token))
  const headers = { authorization: '', cookie: cookie.split(';')[0] }
  t.match(await call(server, '/v1/jobs/job-1/files/checkpoints%2F000004%2Fmanifest.json', { headers }), {
    text: '{"step":4}',
    headers: { 'content-type': 'application/octet-stream', 'content-disposition': 'attachment; filename="manifest.json"' }
  })
  t.equal((await call(server, '/v1/status', { headers })).status, 401)
  t.equal((await call(server, '/v1/jobs/job-1/stop', { headers, body: {} })).status, 401)
})

t.test('other hosts and origins are refused', async t => {
  const { server } = await serve(t, { allowedHosts: ['proxy.example'] })
  const status = async (headers: Record<string, string>) => (await call(server, '/v1/server', { headers })).status
  for (const host of ['other.example', 'localhost.other.example', '127.0.0.1.other.example']) t.equal(await status({ host }), 403, host)
  for (const origin of ['http://other.example', 'http://127.0.0.1:1', 'null']) t.equal(await status({ origin }), 403, origin)
  for (const host of ['localhost:9000', '[::1]:9000', 'proxy.example']) t.equal(await status({ host }), 200, host)
  for (const origin of [server.url, 'https://proxy.example']) t.equal(await status({ origin }), 200, origin)
})

t.test('bad requests and bad options get one clear error', async t => {
  const { server, node } = await serve(t)
  const fails = async (status: number, message: RegExp, path: string, body?: unknown) =>
    t.match(await call(server, path, { body }), { status, json: { error: { message } } }, path)
  await fails(413, /limit of 262144 bytes/, '/v1/jobs', ' '.repeat(300_000))
  await fails(404, /has no GET/, '/v1/nothing')
  await fails(404, /job-2/, '/v1/jobs/job-2/summary')
  await fails(400, /"metrics" must be one of loss.*not 'los'/, '/v1/jobs/job-1/series?metrics=los')
  await fails(400, /"points"/, '/v1/jobs/job-1/series?points=0')
  await fails(404, /use one of train/, '/v1/commands/leave', {})
  await fails(400, /"engineModule" cannot be set/, '/v1/commands/train', { options: { engineModule: 'x' } })
  await fails(400, /put flags under "options"/, '/v1/commands/train', { model: 'mlp' })
  await fails(400, /"environment" must be an object/, '/v1/commands/train', { environment: { LR: 0.1 } })
  await t.rejects(serveHttp(node, { port: Number(new URL(server.url).port) }), { name: 'InUseError' })
  await t.rejects(serveHttp(node, { port: 0, token: 'short' }), { message: /at least 16/ })
})

t.test('options become flags', async t => {
  const options = { globalBatch: 64, log_every: 0, wait: true, detach: false, name: null, freeze: ['a', 'b'], where: { gpu: 'x' } }
  const flags = ['--global-batch=64', '--log-every=0', '--wait', '--freeze=a', '--freeze=b', '--where=gpu=x']
  t.same(commandLine({ arguments: ['--run'], options }), [...flags, '--', '--run'])
})

t.test('uploads stay in their folder and are deleted with the server', async t => {
  const { server } = await serve(t)
  const { id, path } = (await call(server, '/v1/folders', { body: {} })).json
  const put = (name: string, headers = {}) => call(server, `/v1/folders/${id}/${name}`, { method: 'PUT', body: 'a,b', headers })
  t.same((await put('train.csv')).json, { path: join(path, 'train.csv'), bytes: 3 })
  t.equal((await call(server, `/v1/folders/${id}/train.csv`)).text, 'a,b')
  t.equal((await put('..%2Fother.csv')).status, 400)
  t.equal((await put('large.csv', { 'content-length': String(2 ** 40) })).status, 413)
  t.equal((await call(server, `/v1/folders/${id}/large.csv`)).status, 404)
  t.same(readdirSync(dirname(path), { recursive: true }), [id, join(id, 'train.csv')])
  await server.close()
  t.notOk(existsSync(dirname(path)))
})

t.test('a million points of 100 trainers are downsampled without losing a spike', async t => {
  const history = new JobHistory()
  const trainers = Array.from({ length: 100 }, (_, i) => `t${i}`)
  history.add(generation(1, ...trainers))
  // The history keeps only the last event of each trainer, so one object per trainer is enough.
  const events = trainers.map(trainer => metrics(trainer, 0) as Extract<JobEvent, { type: 'metrics' }>)
  for (let step = 1; step <= 10_000; step++) {
    for (const event of events) {
      event.step = step
      event.loss = step === 5000 && event.trainer === 't7' ? 2001 : 1
      history.add(event)
    }
  }
  const [loss, throughput] = history.series({ metrics: ['loss', 'samplesPerSecond'] })
  t.same([loss.x.length, loss.x[0], loss.y[249], loss.max[249], loss.min[249], loss.y[250]], [500, 10.5, 2, 2001, 1, 1])
  t.same(new Set(throughput.y), new Set([1000]))
  const perTrainer = history.series({ metrics: ['loss'], by: 'trainer', from: 4999, to: 5001 })
  t.equal(perTrainer.length, 100)
  t.match(perTrainer[7], { trainer: 't7', x: [4999, 5000, 5001], y: [1, 2001, 1] })
})

t.test("each of a script's values has a curve of its own", async t => {
  const logged = (step: number, values: Record<string, number>) => ({ type: 'values' as const, job, step, values, time: 0 })
  const history = historyOf([metrics('a', 1), logged(1, { f1: 0.5, loss: 9 }), logged(4, { f1: Number.NaN })])
  t.same(history.summary().metrics.slice(-2), ['metrics/f1', 'metrics/loss'])
  t.has(history.series({}).slice(-2), [
    { metric: 'metrics/f1', x: [1, 4], y: [0.5, null] },
    { metric: 'metrics/loss', x: [1], y: [9] }
  ])
})

t.test("a trainer's mean times count each step once, however often it reports", async t => {
  const history = historyOf([metrics('a', 1, { computeMs: 910 }), metrics('a', 100, { computeMs: 10 })])
  t.equal(history.summary().trainers[0].mean.computeMs, (910 + 99 * 10) / 100)
})

t.test('the history follows trainers that join and die', async t => {
  const start = [
    generation(1, 'a', 'b'),
    metrics('a', 1, { node: 'A', links: { b: 'shm' } }),
    metrics('b', 1, { node: 'B', links: { a: 'shm' } })
  ]
  t.same(historyOf(start).links(job), [{ job, from: 'A', to: 'B', transport: 'shm', channels: 1 }])
  const history = historyOf([...start, generation(2, 'a'), metrics('a', 2, { loss: Number.NaN, lr: 0.01 })])
  t.same(history.links(job), [])
  t.match(history.summary(), {
    trainers: [{ active: true, mean: { loss: 1 } }, { active: false }],
    timeline: [{ joined: ['a', 'b'] }, { step: 1, left: ['b'], trainers: 1 }]
  })
  const values = history.series({ metrics: ['loss', 'lr', 'samplesPerSecond', 'staleness'], x: 'time' }).map(({ x, y }) => ({ x, y }))
  t.strictSame(values, [
    { x: [0, 1], y: [1, null] },
    { x: [1], y: [0.01] },
    { x: [0, 1], y: [20, 10] }
  ])
})

t.test('run folders are served without a node, and damaged lines are counted', async t => {
  const { folder } = newWorld(t)
  const lines = goodRun().map(event => JSON.stringify(event))
  const run = writeRun(join(folder, 'runs', 'a'), ['{"type":"metr', 'null', '{"type":"metrics"}', ...lines])
  writeRun(join(folder, 'other', 'a'), [])
  symlinkSync(join(folder, 'other', 'a', 'config.json'), join(run, 'link'))
  const server = await serveRuns([join(folder, 'runs'), join(folder, 'other', 'a')], { port: 0 })
  t.teardown(() => server.close())
  t.match((await call(server, '/v1/jobs')).json, [{ job: 'a', state: 'done', step: 4, accuracy: 0.9812, loss: 0.07 }, { job: 'a-2' }])
  t.match((await call(server, '/v1/jobs/a/summary')).json, { skipped: 3, events: lines.length })
  t.same((await call(server, '/v1/jobs/a/series?metrics=loss')).json.series[0].y, [2, 1, 0.666667, 0.5])
  t.equal((await call(server, '/v1/jobs/a/events')).text, `${lines.join('\n')}\n`)
  t.match(await call(server, '/v1/jobs/a/files/config.json'), { status: 200, text: /mlp/ })
  for (const name of ['link', '..%2F..%2Fother%2Fa%2Fconfig.json']) t.equal((await call(server, `/v1/jobs/a/files/${name}`)).status, 404)
  t.equal((await call(server, '/v1/jobs/a/stop', { body: {} })).status, 404)
  appendFileSync(join(run, 'metrics.jsonl'), `${JSON.stringify(metrics('t0', 5))}\n`)
  await until('the new line', async () => (await call(server, '/v1/jobs/a/summary')).json.events === lines.length + 1 || undefined)
  writeRun(run, lines.slice(0, 2))
  await until('the new run in that folder', async () => (await call(server, '/v1/jobs/a/summary')).json.events === 2 || undefined)
  await t.rejects(serveRuns([join(folder, 'missing')]), { exitCode: 2, message: /there is no folder/ })
  await t.rejects(serveRuns([folder]), { exitCode: 2, message: /not a run folder/ })
})

t.test('a run that stopped early shows the figures of the model that it exported', async t => {
  const evaluations = [0.5, 0.2, 0.3].map((loss, epoch) => ({ type: 'evaluation', job, epoch, step: epoch, loss, accuracy: 1 - loss }))
  const lines = [...evaluations, { type: 'state', job, state: 'done' }].map(event => JSON.stringify(event))
  const run = writeRun(join(newWorld(t).folder, 'early'), lines)
  writeFileSync(join(run, 'config.json'), JSON.stringify({ job, spec: { ...spec, earlyStop: 1 } }))
  const server = await serveRuns([run], { port: 0 })
  t.teardown(() => server.close())
  t.match((await call(server, '/v1/jobs/early')).json, { accuracy: 0.8, loss: 0.2 })
})

t.test('mesh ui continues through another node, and keeps the metrics of the dead one', async t => {
  const world = newWorld(t)
  t.equal(await world.mesh('ui'), 2)
  t.match(world.stderr.text, /no node runs on this machine/)
  const shared = [generation(1, 'a', 'b'), metrics('b', 1)]
  await (await world.node('node', { events: [...shared, metrics('a', 1)] })).submit(spec)
  const other = await world.node('node-1', { events: shared })
  await other.submit(spec)
  world.env['GRADMESH_HTTP_TOKEN'] = 'a-token-from-the-environment'
  const exit = world.mesh('ui', '--port', '0', '--json')
  await world.stdout.shows('\n')
  const [server] = world.stdout.records
  t.match(server, { type: 'http', token: 'a-token-from-the-environment' })
  const summary = async () => (await call(server, '/v1/jobs/job-1/summary')).json
  t.equal((await summary()).events, 3)
  await world.kill('node')
  other.emit(generation(2, 'b'), metrics('b', 2))
  await until('the events of the other node', async () => (await summary()).trainers[0].step === 2 || undefined)
  t.match(await summary(), { events: 5, trainers: [{ trainer: 'b' }, { trainer: 'a', active: false }] })
  await world.kill('node-1')
  t.match(await call(server, '/v1/status'), { status: 503, json: { error: { message: /no other node/ } } })
  world.interrupt('SIGTERM')
  t.equal(await exit, 0)
})

t.test('the probes need no token, accept any host, and show when the node drains', async t => {
  const { node, server } = await serve(t)
  const probe = async (path: string): Promise<string> => {
    const { status, text } = await call(server, path, { headers: { authorization: '', host: '10.244.1.7:8470' } })
    return `${status} ${text.trim()}`
  }
  const probes = () => Promise.all(['/healthz', '/readyz'].map(probe))
  t.same(await probes(), ['200 ok', '200 ok'])
  Object.assign(node, { storageFault: () => 'the disk is full' })
  t.same(await probes(), ['200 ok', '503 cannot write'])
  Object.assign(node, { isDraining: () => true })
  t.same(await probes(), ['200 ok', '503 draining'], 'the node is leaving')
  Object.assign(node, { isDraining: () => false })
  server.drain()
  t.same(await probes(), ['200 ok', '503 draining'], 'the process is stopping')
  t.match(await call(server, '/v1/jobs'), { status: 503, text: /the node is closing/ })
})

t.test('the metrics token permits only reading the metrics', async t => {
  const token = 'a-token-for-prometheus'
  const { url } = (await serve(t, { metricsToken: token })).server
  t.equal((await call({ url, token }, '/metrics')).status, 200)
  t.equal((await call({ url, token }, '/v1/status')).status, 401)
  t.equal((await call({ url, token: 'another-token-entirely' }, '/metrics')).status, 401)
  await t.rejects(serve(t, { metricsToken: 'short' }), /GRADMESH_METRICS_TOKEN.*at least 16/)
})
