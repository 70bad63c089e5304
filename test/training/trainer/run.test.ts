// starts processes

import { mkdir, mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import { realWorkload } from '../../../experiments/simulator/index.ts'
import { createGraph, type Filler } from '../../../models/graph/types.ts'
import { initialise, loadOnnx, parameterLayout } from '../../../models/index.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { readSafetensors } from '../../../training/checkpoint/safetensors.ts'
import { bytesOf } from '../../../training/engines/arenas.ts'
import type { EngineDefinition } from '../../../training/engines/engine.ts'
import { parkInitialWeights } from '../../../training/engines/initial-weights.ts'
import { onnxEngine } from '../../../training/engines/onnx.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import * as ort from '../../../training/platform/onnx-runtime.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { restoreCheckpoint, writeCheckpoint } from '../../../training/trainer/run/checkpoints.ts'
import { evaluateRun, evaluatorArgument, exportRun } from '../../../training/trainer/run/evaluator.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import { claimArenas } from '../../../training/trainer/run/state-readers.ts'
import { CheckpointWriter } from '../../../training/trainer/session/checkpoint-writer.ts'
import { Reporter } from '../../../training/trainer/session/reporter.ts'
import { npy } from '../../datasets/fixtures.ts'
import { network } from '../model/network.ts'

const DATA = 'digits?train=64&test=40'

async function open(t: Test, model: Uint8Array, change: Partial<JobSpec> = {}, begins = true): Promise<TrainingRun> {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-run-'))
  await mkdir(join(folder, 'model'))
  await writeFile(join(folder, 'model', 'net.onnx'), model)
  const spec = resolveSpec({
    ...{ model: 'net.onnx', data: DATA, strategy: 'allreduce', trainers: 1, epochs: 1, batch: 16, lr: 0.05 },
    ...{ optimizer: { name: 'sgd', momentum: 0.9 }, schedule: { policy: 'fixed' }, seed: 3 },
    ...{ onSplit: 'wait', wait: false, logEvery: 1, scaleLr: false },
    ...change
  })
  const { fingerprint } = await openDataset(spec.data)
  const job: JobRecord = { job: 'j', spec, submitted: 0, submitter: 'nobody', voters: ['nobody'], fingerprint }
  const run = await TrainingRun.open({ job, provider: 'cpu', threads: 1, folder })
  t.teardown(async () => {
    await run.close()
    await rm(folder, { recursive: true })
  })
  if (begins) run.fromSeed()
  return run
}

/** Runs one step of a group: splits the positions from `start` evenly, sums the gradients on the first run, and applies them on all. */
async function step(runs: TrainingRun[], start: number, end: number, epoch = 0): Promise<number> {
  const share = (end - start) / runs.length
  for (const [rank, run] of runs.entries())
    await run.compute(await run.batches.read({ epoch, start: start + rank * share, end: start + (rank + 1) * share }))
  const sum = runs[0]!.arenas.gradients.slice()
  for (const run of runs.slice(1)) for (const [i, g] of run.arenas.gradients.entries()) sum[i]! += g
  for (const run of runs) {
    run.arenas.gradients.set(sum)
    run.apply(1)
  }
  const { lossSum, denominator } = runs[0]!.tail()
  return lossSum / denominator
}

function distance(a: Float32Array, b: Float32Array): number {
  return Math.max(...a.map((value, i) => Math.abs(value - b[i]!)))
}

t.test('a regression model learns its targets', async t => {
  const x = Float32Array.from({ length: 64 * 3 }, (_, i) => Math.sin(i * i))
  const y = Float32Array.from({ length: 64 * 2 }, (_, i) => {
    const [a, b, c] = x.subarray(3 * (i >> 1)) as unknown as [number, number, number]
    return i % 2 === 0 ? 0.5 * a - b : 2 * c + 0.25
  })
  const files = Object.fromEntries(
    ['train', 'test'].flatMap(half => [
      [`x_${half}.npy`, npy([64, 3], x)],
      [`y_${half}.npy`, npy([64, 2], y)]
    ])
  )
  const spec = { model: 'mlp?hidden=16', data: `npy:${t.testdir(files)}`, loss: 'mse' }
  const run = await open(t, new Uint8Array(0), { ...spec, lr: 0.1 })
  const before = await evaluateRun(run)
  for (let epoch = 0; epoch < 150; epoch++) await step([run], 0, 64, epoch)
  const after = await evaluateRun(run)
  t.ok(before.loss > 0.3 && after.loss < 0.05, `${before.loss} to ${after.loss}`)
  await t.rejects(open(t, new Uint8Array(0), { ...spec, loss: 'softmax-ce' }), {
    message: /2 regression targets per sample; choose a loss with float targets/
  })
})

t.test('strategies with their own update rule receive gradients that include the weight decay', async t => {
  const gradients = async (strategy: string) => {
    const run = await open(t, network('dropout'), { strategy, optimizer: { name: 'sgd', weightDecay: 0.5 } })
    const { denominator } = await run.compute(await run.batches.read({ epoch: 0, start: 0, end: 16 }))
    return { of: run.arenas.gradients.slice(), decay: run.arenas.parameters.map(w => 0.5 * w * denominator) }
  }
  const [plain, easgd, softsync] = [await gradients('allreduce'), await gradients('easgd'), await gradients('softsync')]
  t.same(easgd.of, plain.of, 'where the optimizer takes the steps it adds its own')
  const expected = plain.of.map((g, i) => g + (plain.decay[i] ?? 0))
  t.ok(distance(softsync.of, expected) < 1e-4, `off by ${distance(softsync.of, expected)}`)
  t.ok(distance(softsync.of, plain.of) > 0.1)
})

t.test('the dropout mask depends on the seed, epoch and sample, and not on how the batch is split', async t => {
  const model = network('dropout')
  const one = await open(t, model)
  const two = [await open(t, model), await open(t, model)]
  for (let at = 0; at < 64; at += 32) {
    const [a, b] = [await step([one], at, at + 32), await step(two, at, at + 32)]
    t.ok(Math.abs(a - b) < 1e-6, `loss ${a} of one, ${b} of two`)
  }
  const apart = distance(one.arenas.parameters, two[0]!.arenas.parameters)
  t.ok(apart < 1e-6, `parameters are within ${apart}`)

  const lossOf = async (change: Partial<JobSpec>, epoch: number) => step([await open(t, model, change)], 0, 32, epoch)
  const first = await lossOf({}, 0)
  t.equal(await lossOf({}, 0), first, 'again the same')
  const order = await open(t, model)
  const lossIn = async (epoch: number) =>
    (await order.compute({ ...(await order.batches.read({ epoch: 0, start: 0, end: 32 })), epoch })).lossSum
  t.not(await lossIn(1), await lossIn(0), 'the same samples get other masks in another epoch')
  const { loss } = await evaluateRun(order)
  t.equal((await evaluateRun(order)).loss, loss, 'nothing falls when the model is scored')
})

t.test('running statistics are averaged over trainers by sample count, and are used for evaluation and export', async t => {
  const model = network('batch normalization')
  const two = [await open(t, model), await open(t, model)]
  const statistics = (run: TrainingRun) => run.arenas.parameters.slice(run.engine.layout.total)
  t.same(statistics(two[0]!), Float32Array.of(0, 0, 0, 0, 1, 1, 1, 1))
  // These are the statistics that each trainer would have alone.
  const alone = [await open(t, model), await open(t, model)]
  await alone[0]!.compute(await alone[0]!.batches.read({ epoch: 0, start: 0, end: 16 }))
  await alone[1]!.compute(await alone[1]!.batches.read({ epoch: 0, start: 16, end: 32 }))
  for (const run of alone) run.apply(1)
  await step(two, 0, 32)
  const mean = statistics(alone[0]!).map((value, i) => (value + statistics(alone[1]!)[i]!) / 2)
  t.ok(distance(statistics(two[0]!), mean) < 1e-6, `${statistics(two[0]!)} is ${mean}`)
  t.equal(await two[0]!.hash(), await two[1]!.hash(), 'replicas stay equal')
  t.ok(distance(mean, Float32Array.of(0, 0, 0, 0, 1, 1, 1, 1)) > 1e-3, 'they moved')

  const run = two[0]!
  await step([run], 32, 64)
  const checkpoint = await writeCheckpoint(run, {})
  const path = join(run.folder, checkpoint.files[0]!)
  const { tensors } = await readSafetensors(path)
  t.same(tensors.get('bn.mean')!.data, statistics(run).subarray(0, 4))
  const resumed = two[1]!
  await restoreCheckpoint(resumed, path, run.progress, true)
  t.equal(await resumed.hash(), await run.hash(), 'a checkpoint holds them')

  const evaluation = await evaluateRun(run)
  const bytes = await readFile(join(run.folder, ...(await exportRun(run, run.arenas.parameters, evaluation))))
  t.same(loadOnnx(bytes).states.get('bn.var')!.filler, { type: 'given', values: statistics(run).subarray(4) })
  const { test } = await openDataset(DATA)
  const data = new Float32Array(test.count * 784)
  const labels = new Int32Array(test.count)
  test.read(Array.from(labels.keys()), data, labels)
  const session = await ort.InferenceSession.create(bytes)
  const { scores } = await session.run({ data: new ort.Tensor('float32', data, [test.count, 1, 28, 28]) })
  await session.release()
  let loss = 0
  let correct = 0
  for (const [i, label] of labels.entries()) {
    const row = (scores!.data as Float32Array).subarray(10 * i, 10 * i + 10)
    loss += Math.log(row.reduce((sum, x) => sum + Math.exp(x - row[label]!), 0)) / test.count
    if (row.every((x, k) => k === label || x < row[label]!)) correct++
  }
  t.equal(correct / test.count, evaluation.accuracy)
  t.ok(Math.abs(loss - evaluation.loss) < 1e-4, `onnxruntime finds loss ${loss}, the run ${evaluation.loss}`)
})

t.test('a simulated trainer takes the same steps, with running statistics and dropout', async t => {
  const run = await open(t, network('dropout', 'batch normalization'))
  const { model, data, seed, optimizer, lr } = run.job.spec
  const engine: EngineDefinition = { name: 'file', open: context => onnxEngine.open({ ...context, folder: join(run.folder, 'model') }) }
  const workload = await realWorkload({ engine, model, data, seed, optimizer, lr })
  t.teardown(() => workload.close())
  const work = workload.open()
  const { parameters } = work.arenas!
  const before = run.arenas.parameters.slice()
  t.same(parameters, before)
  await work.gradients({ epoch: 0, start: 8, end: 24 })
  await work.apply(0, 1)
  await step([run], 8, 24)
  const statistics = (arena: Float32Array) => arena.subarray(workload.size - workload.statistics!)
  for (const part of [(arena: Float32Array) => arena, statistics]) {
    const [apart, moved] = [distance(part(parameters), part(run.arenas.parameters)), distance(part(parameters), part(before))]
    t.ok(apart < 1e-3 * moved, `${apart} apart after moving by ${moved}`)
  }
  const [mine, theirs] = [await workload.evaluate!(parameters), await evaluateRun(run)]
  t.ok(Math.abs(mine.loss - theirs.loss) < 1e-3, `loss ${mine.loss} and ${theirs.loss}`)
})

t.test('if gradients are applied elsewhere, a step updates the running statistics but not the weights', async t => {
  const model = network('batch normalization')
  const [applied, sent, fresh] = [await open(t, model), await open(t, model), await open(t, model)]
  for (const [run, scale] of [
    [applied, 1],
    [sent, 0]
  ] as const) {
    await run.compute(await run.batches.read({ epoch: 0, start: 0, end: 16 }))
    run.apply(scale)
  }
  const { total } = sent.engine.layout
  const halves = (run: TrainingRun) => [run.arenas.parameters.slice(0, total), run.arenas.parameters.slice(total)]
  t.same(halves(sent), [halves(fresh)[0], halves(applied)[1]])
  t.notSame(halves(sent)[1], halves(fresh)[1])
  t.same(
    halves(await open(t, model, {}, false))[1],
    halves(fresh)[1],
    'a late joiner, which receives only weights, starts with the initial statistics'
  )
})

t.test('regression losses take one target per class and report no accuracy', async t => {
  const run = await open(t, network('dropout'), { loss: 'mse' })
  const first = await step([run], 0, 64)
  for (let i = 0; i < 5; i++) await step([run], 0, 64)
  t.ok((await step([run], 0, 64)) < first)
  t.strictSame(Object.keys(await evaluateRun(run)), ['loss'])
})

t.test('abandoned gradients do not affect later ones', async t => {
  const run = await open(t, network('dropout'), { accumulate: 4 })
  await run.compute(await run.batches.read({ epoch: 0, start: 0, end: 16 }))
  const expected = run.arenas.gradients.slice()
  const session = new AbortController()
  const [first, second] = await Promise.all([0, 16].map(start => run.batches.read({ epoch: 0, start, end: start + 16 })))
  const old = run.compute(second!, { signal: session.signal })
  session.abort()
  const following = run.compute(first!)
  await t.rejects(old, { name: 'AbortError' })
  await following
  t.same(run.arenas.gradients, expected)
})

/** With 2.2 million parameters, this model is large enough to be read in place. */
const LARGE = { model: 'mlp?hidden=2800' }

t.test('a large state is saved, evaluated and exported in place, and the next generation waits for that', async t => {
  const run = await open(t, new Uint8Array(0), LARGE)
  await step([run], 0, 16)
  t.equal(evaluatorArgument(run, run.arenas.parameters), null)
  t.same(await evaluateRun(run), await evaluateRun(run, run.arenas.parameters.slice()))
  const [progress, hash] = [run.progress, await run.hash()]
  const writing = writeCheckpoint(run, { generation: 1 })
  await claimArenas(run, 2)
  run.arenas.parameters.fill(7)
  run.arenas.optimizer.fill(7)
  const path = join(run.folder, (await writing).files[0]!)
  await t.rejects(writeCheckpoint(run, { generation: 1 }), { name: 'AbortedError' }, 'an ended generation can no longer save')

  const generation = new AbortController()
  const { parameters } = run.arenas
  const abortOnceStarted = () => (parameters[0] === 7 ? setImmediate(abortOnceStarted) : generation.abort())
  abortOnceStarted()
  await t.rejects(restoreCheckpoint(run, path, progress, true, { signal: generation.signal }))
  t.notOk(run.initialised, 'a partly restored state does not count')
  await restoreCheckpoint(run, path, progress, true)
  t.equal(await run.hash(), hash)

  await exportRun(run, parameters)
  const exported = parameterLayout(loadOnnx(await readFile(join(run.folder, 'model.onnx'))))
  const values = new Float32Array(exported.total)
  initialise(exported, 0, values)
  t.ok(Buffer.from(values.buffer).equals(bytesOf(parameters)))
})

t.test('training goes on while the node hashes a large checkpoint, but a stop waits', async t => {
  const run = await open(t, new Uint8Array(0), LARGE)
  await step([run], 0, 16)
  const [hashing, hashed] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  const offered: string[] = []
  const notify = async ({ type, names }) => {
    if (type !== 'files') return
    hashing.resolve()
    await hashed.promise
    offered.push(names[0])
  }
  const node = { peer: 'a', notify } as never
  const checkpoints = new CheckpointWriter(run, node, new Reporter(run, { self: 't' } as never, node, silentLogger))
  const [progress, hash, extra] = [{ ...run.progress }, await run.hash(), { strategy: { name: 'allreduce' } }]
  const first = await checkpoints.writeBetweenSteps(extra)
  await step([run], 16, 16)
  await hashing.promise
  checkpoints.request()
  t.notOk(checkpoints.isOverdue, 'the timer does not make training wait either')
  const stopping = checkpoints.write(extra)
  hashed.resolve()
  const names = [first!, await stopping].map(({ name }) => `checkpoints/${name}/state.safetensors`)
  t.same(offered, names)
  await restoreCheckpoint(run, join(run.folder, offered[0]), progress, true)
  t.equal(await run.hash(), hash)
})

t.test('a large state is copied if steps can be applied while it is saved', async t => {
  const run = await open(t, new Uint8Array(0), { ...LARGE, strategy: 'gossip' })
  const hash = await run.hash()
  const writing = writeCheckpoint(run, {})
  run.arenas.parameters.fill(7)
  await restoreCheckpoint(run, join(run.folder, (await writing).files[0]!), run.progress, true)
  t.equal(await run.hash(), hash)
})

t.test('large loaded weights leave the memory, and can still initialize a run any number of times', async t => {
  const sizes = [2 ** 23, 3, 5]
  const fillers: Filler[] = [
    { type: 'given', values: new Float32Array(sizes[0]!).fill(1, 1) },
    { type: 'gaussian', std: 1 },
    { type: 'given', values: Float32Array.of(1, 2, 3, 4, 5) }
  ]
  const graph = createGraph('large')
  for (const [i, filler] of fillers.entries()) {
    graph.parameters.set(`p${i}`, { name: `p${i}`, shape: [sizes[i]!], lrMult: 1, decayMult: 1, filler })
  }
  const layout = parameterLayout(graph)
  const [expected, actual] = [new Float32Array(layout.total), new Float32Array(layout.total)]
  initialise(layout, 4, expected)
  const folder = t.testdir()
  const weights = await parkInitialWeights(layout, folder)
  t.teardown(() => weights.close())
  t.match(fillers[0], { values: { length: 0 } })
  t.same(await readdir(folder), [])
  for (let i = 0; i < 2; i++) {
    weights.initialize(4, actual.fill(9))
    t.ok(Buffer.from(actual.buffer).equals(bytesOf(expected)))
  }
})
