// starts processes
// An actor continues from its earlier jobs. The reference is a job that was never interrupted.
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import t from 'tap'
import { join, layers, Model, printYaml } from '../../../../index.ts'
import { until } from '../../../processes/cluster.ts'

t.setTimeout(300_000)
const patient = { deadline: 120_000 }
const folder = await mkdtemp(path(tmpdir(), 'gradmesh-earlier-jobs-'))
const node = await join({ listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1, allowGrants: true, stateDir: path(folder, 'node') })
t.teardown(async () => {
  await node.close()
  await rm(folder, { recursive: true })
})
const model = path(folder, 'net.yaml')
const net = layers('net', [1, 28, 28])
  .convolution('conv', { outputs: 2, kernel: 3 })
  .batchNorm('norm')
  .innerProduct('scores', { outputs: 10 })
await writeFile(model, printYaml(net.description()))
await writeFile(
  path(folder, 'lab.ts'),
  `import { actor, Training } from 'gradmesh'
export const Lab = actor('lab', { calls: { ask: ({ at }, [name, method, argument]) => at(Training, name).call(method, argument, { deadline: 120000 }) } })`
)
await node.deploy(path(folder, 'lab.ts'))
await node.actors.policy({ jobs: ['lab'], read: [{ name: 'lab', path: model }] })

const ask = (...request: unknown[]): Promise<any> => node.actors.call('lab/a', 'ask', request, patient)
const base = { model, data: 'digits?train=2048&test=16', trainers: 1, batch: 8, epochs: 10_000, lr: 0.001 }
const pixels = { data: Float32Array.from({ length: 784 }, (_, i) => Math.sin(i)), shape: [1, 1, 28, 28] }
const scoresOf = async (job: string) => [...Object.values(await node.at(Model, job).call('run', { data: pixels }, patient))[0]!.data]

async function train(name: string, options: object) {
  const job = await ask(name, 'submit', options)
  await until(`${name} to end`, async () => (await node.job(job)).finished)
  return await scoresOf(job)
}

t.test('a stopped job is a model, and continues as if it had not stopped', async t => {
  const job = await ask('first', 'submit', base)
  await t.rejects(ask('second', 'submit', { resume: { job: 'first' } }), /has not ended/)
  await until('some steps', async () => (await node.job(job)).step > 0)
  await ask('first', 'stop')
  const { step } = await node.job(job)
  t.strictSame(await scoresOf(job), await train('as-far', { ...base, steps: step }))
  const steps = step + 20
  t.strictSame(await train('second', { resume: { job: 'first' }, steps }), await train('whole', { ...base, steps }))
  await t.rejects(ask('third', 'submit', { ...base, weights: { job: 'first' } }), /pass it as resume/)
  await t.rejects(ask('third', 'submit', { resume: { job: 'absent' } }), /has no job named "absent"/)
  await t.rejects(ask('third', 'submit', { resume: { id: job } }), /\{ job: NAME \}/)
})

t.test('a job starts from the weights of another', async t => {
  const small = { ...base, model: 'mlp?hidden=8', steps: 20 }
  const trained = await train('trained', small)
  t.strictSame(await train('tuned', { ...small, weights: { job: 'trained' }, seed: 7, steps: 1, lr: 1e-30 }), trained)
})
