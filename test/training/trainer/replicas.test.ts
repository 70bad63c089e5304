// starts processes
// Synchronized batch normalization, balancing and the drift check, with several trainers in this process that are connected over loopback.

import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { createRng, silentLogger, systemClock } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import type { GroupRecord } from '../../../jobs/records.ts'
import { exchangeOf } from '../../../models/graph/exchange.ts'
import { LOSS_SCALE } from '../../../models/mixed-precision.ts'
import { loadOnnx } from '../../../models/onnx/load.ts'
import { trainingParts } from '../../../models/training.ts'
import type { Batch } from '../../../training/engines/engine.ts'
import { exchange } from '../../../training/engines/exchange.ts'
import { checkSyncBatchNorm } from '../../../training/job/checks.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { BatchStatistics } from '../../../training/trainer/loops/batch-statistics.ts'
import { Generation } from '../../../training/trainer/loops/generations-core.ts'
import { type SynchronousInit, SynchronousSession } from '../../../training/trainer/loops/synchronous.ts'
import { offerUpdateKinds } from '../../../training/trainer/network/ask-peers.ts'
import { Peers } from '../../../training/trainer/network/peers.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import type { Reporter } from '../../../training/trainer/session/reporter.ts'
import { createTrainer } from '../../mesh/bulk/hosts.ts'
import { assertClose, normal, runOrt } from '../../models/reference/check.ts'
import { ref } from '../../models/reference/tensor.ts'
import { defaults } from '../../processes/defaults.ts'
import { writeNormalizedModel } from './normalized-model.ts'
import { withoutFiles } from './unsaved.ts'

type Spec = Partial<JobRecord['spec']>

const folder = t.testdir()
await writeNormalizedModel(join(folder, 'model'))

async function until(condition: () => boolean): Promise<void> {
  const deadline = AbortSignal.timeout(120_000)
  while (!condition()) await setTimeout(5, undefined, { signal: deadline })
}

/** A trainer whose generations the test decides. */
async function openTrainer(t: Test, given: Spec, provider = 'cpu') {
  const spec = resolveSpec({ ...defaults, ...given })
  const { fingerprint } = await openDataset(spec.data)
  const job: JobRecord = { job: '0123456789', spec, submitted: 0, submitter: 'n', voters: ['n'], fingerprint }
  const engines = [new URL('./rounding-engine.ts', import.meta.url).href]
  const run = await TrainingRun.open({ job, provider, threads: 1, folder, engines })
  const { host, peer, endpoint, stop } = await createTrainer()
  const log: string[] = []
  const failures: Error[] = []
  const steps: number[] = []
  const reporter: Partial<Reporter> = {
    applied: ({ step }) => steps.push(step),
    event: event => event.type === 'log' && log.push(event.message),
    warn: message => log.push(message),
    failed: error => failures.push(error),
    ...{ epoch() {}, evaluation() {} }
  }
  const peers = new Peers(endpoint, peer, silentLogger)
  const init: SynchronousInit = {
    ...{ run, peers, reporter: reporter as Reporter, logger: silentLogger, clock: systemClock, random: createRng(peer) },
    ...withoutFiles(),
    ...{ sharesMemory: false, driftInterval: 2 },
    updateKinds: await offerUpdateKinds({ libp2p: host }),
    initialState: { load: async () => run.fromSeed(), refreshBest: async () => {}, wrote() {} },
    coordinator: { reportFault: error => failures.push(error), reportUnreachable() {} }
  }
  const trainer = { run, init, log, failures, steps, peer, endpoint, session: undefined as SynchronousSession | undefined }
  peers.on('message', (from, message) => trainer.session?.message(from, message))
  t.teardown(async () => {
    trainer.session?.generation.end()
    await Promise.all([run.close(), stop()])
  })
  return trainer
}

type Trainer = Awaited<ReturnType<typeof openTrainer>>

const openTrainers = (t: Test, spec: Spec, providers: string[]) => Promise.all(providers.map(provider => openTrainer(t, spec, provider)))

function groupOf(trainers: Trainer[], generation: number, resume: GroupRecord['resume']): GroupRecord {
  const members = trainers.map(({ peer, endpoint }, i) => ({
    trainer: peer,
    node: `n${i}`,
    slot: '0',
    endpoints: endpoint.endpoints()
  }))
  return { job: '0123456789', generation, algorithm: 'allreduce', founders: 2, voters: ['n'], forced: false, reason: '', members, resume }
}

/** Starts a generation from the state of the first trainer, or from the seed if it has none. The ranks are in the order given. */
async function begin(trainers: Trainer[]): Promise<void> {
  const [{ run, peer, session }] = trainers
  const resume = { ...run.progress, ...(run.initialised ? { hash: await run.hash(), from: [peer] } : { hash: '', from: [] }) }
  const group = groupOf(trainers, (session?.generation.record.generation ?? 0) + 1, resume)
  for (const one of trainers) one.session = new SynchronousSession(one.init, new Generation(group, one.peer), one.session)
  await Promise.all(trainers.map(one => one.session!.begin()))
}

/** Trains to the end of the job, and returns the state hashes. */
async function train(t: Test, trainers: Trainer[]): Promise<string[]> {
  await begin(trainers)
  await until(() => trainers.every(({ run }) => run.finished) || trainers.some(({ failures }) => failures.length > 0))
  t.same(
    trainers.flatMap(({ failures }) => failures),
    []
  )
  return await Promise.all(trainers.map(({ run }) => run.hash()))
}

/** The largest difference between two trainers' parameters and running statistics. */
const distance = ({ run: a }: Trainer, { run: b }: Trainer) =>
  a.arenas.parameters.reduce((most, value, i) => Math.max(most, Math.abs(value - b.arenas.parameters[i])), 0)

/** Three steps with 8 samples, and one with 2. */
const normalized: Spec = { model: 'model.onnx', data: 'digits?train=26&test=10', globalBatch: 8 }
const synchronized: Spec = { ...normalized, syncBatchNorm: true }

t.test('with synchronized batch normalization, ranks with unequal and empty slices train as one trainer does', async t => {
  const [one] = await openTrainers(t, normalized, ['cpu'])
  await train(t, [one])
  const apart = await openTrainers(t, normalized, ['cpu', 'cpu'])
  await train(t, apart)
  t.ok(distance(apart[0], one) > 1e-3, 'without it, they do not')

  // The third rank stops in the backward pass of step 2, while the others wait for it. A new trainer takes its place.
  const ranks = await openTrainers(t, { ...synchronized, strategyOptions: { stages: 2 } }, ['cpu', 'cpu', 'cpu', 'cpu'])
  const [first, second, dying, joining] = ranks
  const { forwardBackward } = dying.run.engine
  let calls = 0
  dying.run.engine.forwardBackward = (batch, options) =>
    forwardBackward(batch, {
      ...options,
      allreduce: values => (++calls === 7 ? Promise.reject(new Error('died')) : options!.allreduce!(values))
    })
  await begin([first, second, dying])
  await until(() => dying.failures.length > 0 && first.run.progress.step === 1 && second.run.progress.step === 1)
  for (const { session } of ranks) session?.generation.end()
  const hashes = await train(t, [first, second, joining])
  t.equal(new Set(hashes).size, 1)
  t.same(
    [first.steps, joining.steps],
    [
      [1, 2, 3, 4],
      [2, 3, 4]
    ],
    'each step is applied once'
  )
  t.ok(distance(first, one) < 2e-5, `they differ by ${distance(first, one)}`)
  t.same(first.log, [])
})

function reordered(batch: Batch, order: number[]): Batch {
  const pick = <T extends Float32Array | Int32Array | Uint32Array>(values: T): T => {
    const size = values.length / batch.count
    return values.map((_, i) => values[order[Math.floor(i / size)] * size + (i % size)]) as T
  }
  for (const tensor of [batch.labels, ...Object.values(batch.inputs)]) tensor.data = pick(tensor.data)
  return { ...batch, ids: pick(batch.ids) }
}

t.test('with accumulation, the statistics cover the matching micro-batches of all ranks, even if one rank has fewer', async t => {
  const spec: Spec = { ...synchronized, data: 'digits?train=11&test=10', accumulate: 2 }
  const [one, ...two] = await openTrainers(t, spec, ['cpu', 'cpu', 'cpu'])
  const read = one.run.batches.read.bind(one.run.batches)
  one.run.batches.read = async slice => reordered(await read(slice), slice.start === 0 ? [0, 1, 4, 5, 2, 3, 6, 7] : [1, 0, 2])
  await Promise.all([train(t, [one]), train(t, two)])
  t.ok(distance(two[0], one) < 2e-5, `they differ by ${distance(two[0], one)}`)
})

t.test('the values that a float16 trainer exchanges do not depend on its loss scale', async t => {
  const model = loadOnnx(readFileSync(join(folder, 'model', 'model.onnx')))
  const { train, layout, state } = trainingParts(model, { syncBatchNorm: true, portable: true, precision: 'fp16' })
  train.outputs = train.nodes.flatMap(node => exchangeOf(node)?.local ?? [])
  const rng = createRng(1)
  const feeds = new Map([...layout.parameters, ...state.parameters].map(({ name, shape }) => [name, normal(rng, shape, 0.2)]))
  feeds.set('data', normal(rng, [4, 1, 28, 28])).set('labels', ref([4], [0, 1, 2, 3]))
  const [plain, scaled] = await Promise.all([1, 16].map(scale => runOrt(train, new Map(feeds).set(LOSS_SCALE, ref([1], [scale])))))
  t.equal(train.outputs.length, 4)
  for (const name of train.outputs) assertClose(name, scaled.get(name)!, plain.get(name)!, 1e-2)
})

const linear: Spec = { engine: 'rounding', model: 'linear', data: 'digits?train=30&test=10', globalBatch: 6 }

t.test('long vectors are summed in parts, variances survive a large mean, and unequal lengths are an error', async t => {
  const pair = await openTrainers(t, linear, ['cpu', 'cpu'])
  const group = groupOf(pair, 1, { step: 0, epoch: 0, position: 0, hash: '', from: [] })
  await Promise.all(pair.map(({ init }, rank) => init.peers.connect([group.members[1 - rank]], AbortSignal.timeout(60_000))))
  const ranks = pair.map(({ init, peer }) => {
    const statistics = new BatchStatistics(init, new Generation(group, peer))
    init.peers.on('message', (from, message) => message.type === 'statistics' && statistics.receive(from, message))
    return statistics
  })
  const long = [1, 2].map(factor => Float32Array.from({ length: 20_000 }, (_, i) => factor * i))
  await Promise.all(ranks.map((rank, i) => rank.allreduce(1, long[i])))
  t.ok(long.every(values => values.every((value, i) => value === 3 * i)))
  const moments = [Float32Array.of(10_000, 0.25, 1), Float32Array.of(10_002, 0.25, 3)]
  await Promise.all(ranks.map((rank, i) => exchange('moments', moments[i], values => rank.allreduce(1, values))))
  t.same([...moments[0]], [10_001.5, 1, 4])
  await Promise.all(ranks.map((rank, i) => t.rejects(rank.allreduce(1, new Float32Array(1 + i)), /the same normalization layers/)))
})

t.test('synchronized batch normalization is refused where it has no meaning, and gives a warning where it has no effect', async t => {
  const refused: [string, Spec['strategyOptions'], RegExp][] = [
    ['local-sgd', {}, /--strategy local-sgd/],
    ['gossip', {}, /--strategy gossip/],
    ['allreduce', { 'backup-workers': 1 }, /--backup-workers/],
    ['allreduce', { aggregate: 'median' }, /--aggregate/]
  ]
  for (const [strategy, strategyOptions, message] of refused) {
    t.throws(() => checkSyncBatchNorm({ syncBatchNorm: true, strategy, strategyOptions }), { name: 'InvalidParametersError', message })
    t.doesNotThrow(() => checkSyncBatchNorm({ strategy, strategyOptions }))
  }
  const pair = await openTrainers(t, { ...linear, syncBatchNorm: true, strategyOptions: { codec: 'fp16' } }, ['cpu', 'cpu'])
  await train(t, pair)
  t.match(pair.flatMap(({ log }) => log).join('\n'), /^--sync-batch-norm has no effect[^\n]*$/)
})

t.test('a replica that rounds differently is reset to that of the CPU at each check, and this is logged', async t => {
  const ranks = await openTrainers(t, linear, ['unlike', 'cpu', 'alike'])
  const [unlike, cpu, alike] = ranks
  const states = ranks.map(({ run }) => {
    const hashes: string[] = []
    const compute = run.compute.bind(run)
    run.compute = async (...args) => {
      hashes.push(await run.hash())
      return await compute(...args)
    }
    return hashes
  })
  await train(t, ranks)
  t.same(
    states[0].map((hash, step) => hash === states[1][step]),
    [true, false, true, false, true]
  )
  t.same(states[2], states[1])
  t.match(unlike.log[0], /^at step 2, the parameters of rank 0 differed .* by up to \d\.\de-\d+ and were resynchronized; unlike devices/)
  t.same([cpu.log, alike.log], [[], []])
})

t.test('identical CPU trainers neither ask nor hash', async t => {
  const cpus = await openTrainers(t, linear, ['cpu', 'cpu'])
  const hashed = cpus.map(({ run }) => t.capture(run, 'hash', run.hash))
  const asked = cpus.map(({ init }) => t.capture(init.updateKinds!, 'ask'))
  await train(t, cpus)
  t.same(
    [...hashed, ...asked].map(calls => calls().length),
    [1, 1, 0, 0],
    'the only hashes are those of this test'
  )
})

/** Gives a trainer a clock on which each sample takes `ms()` milliseconds. Returns the sample ids of its engine's batches in each step. */
function paced({ init, run }: Trainer, ms: () => number): number[][][] {
  const steps: number[][][] = []
  const { forwardBackward } = run.engine
  let now = 0
  init.clock = Object.assign(Object.create(systemClock), { now: () => now })
  run.engine.forwardBackward = (batch, options) => {
    now += batch.count * ms()
    steps[run.progress.step] = [...(steps[run.progress.step] ?? []), [...batch.ids]]
    return forwardBackward(batch, options)
  }
  return steps
}

t.test('balanced ranks of changing speed train on the same samples per step as one trainer, and reach its weights', async t => {
  // An epoch has ten full steps and one with 5 samples. The steps are so long that a period has 6 of them.
  const spec: Spec = { model: 'mlp?hidden=4', data: 'digits?train=205&test=10', globalBatch: 20, epochs: 3 }
  const [one] = await openTrainers(t, spec, ['cpu'])
  const pair = await openTrainers(t, { ...spec, balance: true, maxBatch: 4 }, ['cpu', 'cpu'])
  const alone = paced(one, () => 0)
  const [first, second] = [paced(pair[0], () => 100), paced(pair[1], () => (pair[1].run.progress.step < 12 ? 300 : 25))]
  const [, hashes] = await Promise.all([train(t, [one]), train(t, pair)])
  t.equal(hashes[0], hashes[1])
  t.ok(distance(pair[0], one) < 1e-5, `they differ by ${distance(pair[0], one)}`)
  t.same(
    first.map((batches, step) => [...batches, ...second[step]].flat()),
    alone.map(batches => batches.flat())
  )
  t.same(
    [0, 6, 18, 24, 30].map(step => first[step].flat().length),
    [10, 15, 15, 9, 4]
  )
  t.equal(Math.max(...[...first, ...second].flat().map(ids => ids.length)), 4)
  t.equal(pair[0].log[0], 'samples per step from step 7 on: 15 for rank 0 on n0, 5 for rank 1 on n1')
})

t.test('a balanced job with synchronized batch normalization survives the loss of the rank that chooses the split', async t => {
  const spec: Spec = { ...synchronized, data: 'digits?train=168&test=10', globalBatch: 12, lr: 0.002 }
  const [one] = await openTrainers(t, spec, ['cpu'])
  const [dying, slow, fast] = await openTrainers(t, { ...spec, balance: true, maxBatch: 12 }, ['cpu', 'cpu', 'cpu'])
  const [, fastSteps] = [paced(slow, () => 3e7), paced(fast, () => 1e7)]
  // Rank 0 stops in step 4, in which the ranks report their times, so the other rank never gets the split.
  const compute = dying.run.compute.bind(dying.run)
  dying.run.compute = async (...args) => {
    const outcome = await compute(...args)
    if (dying.run.progress.step === 3) throw new Error('died')
    return outcome
  }
  await begin([dying, slow])
  await until(() => dying.failures.length > 0 && slow.run.progress.step === 3)
  for (const { session } of [dying, slow]) session?.generation.end()
  await Promise.all([train(t, [one]), train(t, [slow, fast])])
  t.ok(fastSteps[13].flat().length > 6, 'the new rank has taken over samples')
  t.ok(distance(slow, one) < 1e-4, `they differ by ${distance(slow, one)}`)
})
