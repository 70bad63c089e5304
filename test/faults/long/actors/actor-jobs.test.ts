// Jobs and deployed ONNX files as actors use them, on two real nodes.
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import { create, toBinary } from '@bufbuild/protobuf'
import t from 'tap'
import { actor, join, layers, Model, printYaml, Training } from '../../../../index.ts'
import { ModelProtoSchema } from '../../../../models/onnx/format.ts'
import { JobClaim } from '../../../../node/actor-jobs/claims.ts'
import { hash } from '../../../../node/actor-jobs/named-jobs.ts'
import { until } from '../../../processes/cluster.ts'

t.setTimeout(300_000)
const patient = { deadline: 120_000 }
const small = { model: 'mlp', data: 'digits?train=64&test=16', epochs: 1, trainers: 1 }
/** No node has this label, so the job stays queued and costs nothing. */
const queued = { ...small, wait: true, where: { rack: 'none' } }

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-actor-jobs-'))
const options = { listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1 }
const a = await join({ ...options, allowGrants: true, stateDir: path(folder, 'a') })
const b = await join({ ...options, allowGrants: true, stateDir: path(folder, 'b'), invite: await a.invite({ ttl: 600_000 }) })
t.teardown(async () => {
  await b.close()
  await a.close()
  await rm(folder, { recursive: true })
})

async function deploy(code: string) {
  await writeFile(path(folder, 'module.ts'), `import { actor, Model, Training } from 'gradmesh'\n${code}`)
  return await a.deploy(path(folder, 'module.ts'), { now: true })
}

await deploy(`export const Lab = actor('lab', { calls: {
  ask: ({ at }, [name, method, argument]) => at(Training, name).call(method, argument, { deadline: 120000 }),
  follow: ({ at }, name) => Array.fromAsync(at(Training, name).stream('follow'))
} })`)
const lab = (key = 'x') => b.at<any, any>({ name: 'lab' }, key)
const ask = (...request: unknown[]): Promise<any> => lab().call('ask', request, patient)

t.test('with the grant, a deployed actor submits, follows and stops its own jobs', async t => {
  await t.rejects(ask('first', 'submit', small), { name: 'AdmissionError', message: /mesh policy --jobs lab --add/ })
  await a.actors.policy({ jobs: ['lab'] })
  const job = await ask('first', 'submit', { ...small, lr: 0.03 })
  t.match((await lab().call('follow', 'first', patient)).at(-1), { type: 'state', state: 'done', job })
  t.match(await ask('first', 'status'), { job, state: 'done', samples: 64, owner: 'actor:lab', spec: { lr: 0.03 } })
  t.equal(await ask('first', 'submit', { lr: 0.03, ...small }), job)
  await t.rejects(ask('first', 'submit', small), { name: 'InvalidParametersError', message: /with other options/ })
  await t.rejects(lab('y').call('ask', ['first', 'stop'], patient), { message: /lab\/y has no job named "first"/ })
  t.equal((await a.jobs()).length, 1)

  await a.removeJob(job, { force: true })
  await until('the deletion', async () => (await a.jobs()).length + (await b.jobs()).length === 0)
  t.not(await ask('first', 'submit', queued), job, 'a deleted job frees its name')
  await ask('first', 'stop')
  t.match(await ask('first', 'status'), { state: 'stopped', stoppedBy: 'actor:lab' })
})

t.test('mistakes submit nothing, and files need their own grant', async t => {
  const [model, data] = [path(folder, 'net.yaml'), path(folder, 'table.csv')]
  await writeFile(model, printYaml(layers('net', [1, 28, 28]).innerProduct('scores', { outputs: 10 }).description()))
  await writeFile(data, 'x,label\n1,0\n2,1\n')
  const refusals: [object, RegExp][] = [
    [{ epoch: 2 }, /no option 'epoch'; did you mean 'epochs'/],
    [{ out: 'run' }, /no option 'out'/],
    [{ resume: folder }, /checkpoints\/STEP/],
    [{ epochs: 'two' }, /epochs/],
    [{ data: { x: [1] } }, /data must be a name or a path/],
    [{ model }, /mesh policy --read/],
    [{ data }, /data.root/]
  ]
  for (const [change, message] of refusals) await t.rejects(ask('second', 'submit', { ...queued, ...change }), { message })
  await t.rejects(a.at(Training, 'x').call('submit', small), { message: /a program calls train\(\)/ })
  await a.actors.policy({ read: [{ name: 'lab', path: model }] })
  t.match(await a.job(await ask('second', 'submit', { ...queued, model })), { spec: { model: 'net.yaml' } })
  await a.actors.policy({ jobs: [] })
  await t.rejects(ask('second', 'status'), { name: 'AdmissionError' })
})

t.test('turns that time out, or that run on two nodes at once, submit one job', async t => {
  const Twin = actor('twin', {
    calls: { start: ({ at }, deadline: number) => at(Training, 'only').call('submit', queued, { deadline }) }
  })
  for (const node of [a, b]) node.register(Twin)
  const start = (node: typeof a, deadline: number) => node.at(Twin, 'x', { node: node.peer }).call('start', deadline, patient)
  const [, ...ids] = await Promise.all([t.rejects(start(a, 1), { message: /1 ms|deadline/ }), start(a, 100_000), start(b, 100_000)])
  t.equal(ids[0], ids[1])
  for (const node of [a, b]) {
    const own = (await node.jobs()).filter(({ owner }) => owner === 'actor:twin')
    t.same(
      own.map(({ job }) => job),
      [ids[0]]
    )
  }
})

t.test('a repeated turn publishes the job whose node died just after it had claimed the name', async t => {
  const claims = (caller: string) => a.at(JobClaim, hash({ caller, name: 'only' }))
  const { job, record, digest } = (await claims('twin/x').call('get', null, patient))!
  const lost = '0123456789'
  const renamed = Uint8Array.from(Buffer.from(Buffer.from(record).toString('latin1').replaceAll(job, lost), 'latin1'))
  await claims('twin/y').call('claim', { claim: { job: lost, record: renamed, digest }, replaces: undefined }, patient)
  t.equal(await b.actors.call('twin/y', 'start', 100_000, patient), lost)
  t.match(await a.job(lost), { owner: 'actor:twin', spec: { model: 'mlp' } })
})

t.test('a job says that it waits for the devices of actors, and starts when they have finished', async t => {
  await deploy(`export const Holder = actor('holder', { placement: 'each-device', calls: { finish: ({ passivate }) => passivate() } })`)
  const Holder = { name: 'holder' }
  await until('an actor on each device', async () => (await a.peers(Holder)).length === 2)
  await a.actors.policy({ jobs: ['lab'] })
  const job = await ask('third', 'submit', { ...small, strategy: 'auto' })
  await until('the reason', async () => /actors or programs hold 2 of them/.test((await a.job(job)).message ?? ''))
  for (const { key } of await a.peers(Holder)) await a.at<any, any>(Holder, key).call('finish', null, patient)
  t.match((await lab().call('follow', 'third', patient)).at(-1), { state: 'done' })
  t.same(await a.peers(Holder), [])
})

/** Writes y = x * w, with w in a file of its own, as PyTorch's exporter does. That file exceeds the limit on code. */
async function writeModel(weights: number[]) {
  const type = {
    value: { case: 'tensorType', value: { elemType: 1, shape: { dim: [1n, 2n].map(value => ({ value: { case: 'dimValue', value } })) } } }
  }
  const externalData = Object.entries({ location: 'net.onnx.data', offset: '0', length: '8' }).map(([key, value]) => ({ key, value }))
  const graph = {
    node: [{ opType: 'Mul', input: ['x', 'w'], output: ['y'] }],
    initializer: [{ name: 'w', dims: [2n], dataType: 1, dataLocation: 1, externalData }],
    input: [{ name: 'x', type }],
    output: [{ name: 'y', type }]
  }
  const model = { irVersion: 8n, opsetImport: [{ version: 17n }], graph, metadataProps: [{ key: 'location', value: 'Oslo' }] }
  await writeFile(path(folder, 'net.onnx'), toBinary(ModelProtoSchema, create(ModelProtoSchema, model as any)))
  const data = new Float32Array(5_000_000)
  data.set(weights)
  await writeFile(path(folder, 'net.onnx.data'), data)
}

t.test('Model runs the ONNX file that was deployed with each version of the code', async t => {
  const code = `// import.meta.resolve('./unused.onnx')
    const net = import.meta.resolve('./net.onnx')
    export const Scaler = actor('scaler', { calls: {
      run: ({ at }, [node, data]) => at(Model, net, { node }).call('run', { x: { data, shape: [1, 2] } }, { deadline: 120000 })
    } })`
  const run = async () => [...((await b.actors.call('scaler/x', 'run', [b.peer, [1, 10]], patient)) as any).y.data]
  await t.rejects(deploy(code), { name: 'InvalidParametersError', message: /module.ts:3.*net\.onnx/ })
  for (const weights of [
    [2, 3],
    [5, 7]
  ]) {
    await writeModel(weights)
    await deploy(code)
  }
  await rm(path(folder, 'net.onnx.data'))
  await t.rejects(deploy(code), { message: /has its weights in net.onnx.data, which is not in its folder/ })
  t.same(await run(), [5, 70])
  await a.actors.rollBack('scaler', { now: true })
  t.same(await run(), [2, 30])
  await t.rejects(a.at(Model, path(folder, 'net.onnx')).call('describe', null, patient), { message: /neither a job nor a deployed file/ })
})
