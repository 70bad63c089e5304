// starts processes
// Trains split models with several trainers in this process that are connected over loopback. The tests end their generations.

import { setTimeout } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { AbortedError, createRng, silentLogger, systemClock } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import { composeGroup } from '../../../jobs/coordinator/group.ts'
import { FRESH_START, type GroupRecord } from '../../../jobs/records.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { splitOf } from '../../../training/spec/split.ts'
import { Generations } from '../../../training/trainer/loops/generations-core.ts'
import { ChannelLink } from '../../../training/trainer/loops/steps/replica-link.ts'
import { type SynchronousInit, SynchronousSession } from '../../../training/trainer/loops/synchronous.ts'
import { Peers } from '../../../training/trainer/network/peers.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import type { Reporter } from '../../../training/trainer/session/reporter.ts'
import { createTrainer } from '../../mesh/bulk/hosts.ts'
import { defaults } from '../../processes/defaults.ts'
import { withoutFiles } from './unsaved.ts'

type Spec = Partial<JobRecord['spec']>

const folder = t.testdir()
const engines = [new URL('./split-engine.ts', import.meta.url).href]
/** An epoch has four steps. The last has one sample, so one of two replicas has none. */
const base: Spec = { engine: 'split', model: 'none', data: 'digits?train=25&test=10', globalBatch: 8, epochs: 2, lr: 0.05 }
const { fingerprint } = await openDataset(base.data!)

async function until(condition: () => boolean): Promise<void> {
  const deadline = AbortSignal.timeout(120_000)
  while (!condition()) await setTimeout(5, undefined, { signal: deadline })
}

async function openTrainer(t: Test, given: Spec, node: string, index?: number) {
  const spec = resolveSpec({ ...defaults, ...base, ...given })
  const job: JobRecord = { job: '0123456789', spec, submitted: 0, submitter: 'n', voters: ['n'], fingerprint }
  const part = index === undefined ? undefined : { ...splitOf(spec)!, index }
  const run = await TrainingRun.open({ job, provider: 'cpu', threads: 1, folder, engines, part })
  const { peer, endpoint, stop } = await createTrainer()
  const seen = { failures: [] as Error[], steps: [] as number[], epochs: [] as number[], checkpoints: 0, evaluations: 0, exports: 0 }
  const reporter: Partial<Reporter> = {
    applied: ({ step }) => seen.steps.push(step),
    epoch: (_, samples) => seen.epochs.push(samples),
    failed: error => seen.failures.push(error),
    evaluation: () => seen.evaluations++
  }
  const peers = new Peers(endpoint, peer, silentLogger)
  const init: SynchronousInit = {
    ...{ run, peers, reporter: reporter as Reporter, logger: silentLogger, clock: systemClock, random: createRng(peer) },
    ...withoutFiles(seen),
    sharesMemory: false,
    initialState: { load: async () => run.fromSeed(), refreshBest: async () => {}, wrote() {} },
    coordinator: { reportFault() {}, reportUnreachable() {} }
  }
  const member = { trainer: peer, node, slot: `${node}/cpu:${index ?? 0}`, endpoints: endpoint.endpoints(), part: index }
  const trainer = {
    ...{ run, init, seen, member, generations: new Generations(peer), session: undefined as SynchronousSession | undefined },
    /** The trainer does not hear that the others have prepared this step. */
    missesStep: 0
  }
  peers.on('message', (from, message) => {
    const isMissed = message.type === 'replica' && message.topic === 'prepared' && message.value === trainer.missesStep
    if (!isMissed) trainer.session?.message(from, message)
  })
  t.teardown(async () => {
    trainer.generations.current?.end()
    await Promise.all([run.close(), stop()])
  })
  return trainer
}

type Trainer = Awaited<ReturnType<typeof openTrainer>>

const openReplica = (t: Test, spec: Spec, node: string) => Promise.all([0, 1].map(index => openTrainer(t, spec, node, index)))

/** Freezes the trainers, and starts the generation that their reports give. `spare` ones may only hand over their state. */
async function regroup(before: GroupRecord | undefined, members: Trainer[], spare: Trainer[] = []): Promise<GroupRecord> {
  const all = [...members, ...spare]
  const generation = (before?.generation ?? 0) + 1
  for (const { generations } of all) generations.freeze(generation)
  const { job } = members[0]!.run
  const split = splitOf(job.spec)
  const group = composeGroup({
    ...{ job, generation, before, algorithm: job.spec.strategy, alive: [], forced: false, reason: '', start: FRESH_START },
    members: members.map(trainer => trainer.member),
    spare: spare.map(trainer => trainer.member),
    reports: [{ trainers: all.map(({ generations, run }) => ({ ...generations.report(run), hash: '' })) }],
    replica: split && { parts: split.count, oneNode: split.split === 'shard' }
  })
  const entering = all.filter(({ member }) => group.members.some(({ trainer }) => trainer === member.trainer))
  for (const one of entering) {
    one.missesStep = before === undefined ? one.missesStep : 0
    one.generations.accept(group)
    one.generations.enter()
    one.session = new SynchronousSession(one.init, one.generations.current!, one.session)
  }
  await Promise.all(entering.map(one => one.session!.begin()))
  return group
}

/** Waits for the end of the job, and returns the weights of the replica that exports them, by name. */
async function finish(t: Test, trainers: Trainer[]): Promise<Map<string, number>> {
  const failures = () => trainers.flatMap(({ seen }) => seen.failures)
  const exporting = () => trainers.filter(({ seen }) => seen.exports > 0)
  const isOver = () => exporting().length === (trainers[0]!.run.part?.count ?? 1) && trainers.every(({ run }) => run.prepared === undefined)
  await until(() => isOver() || failures().length > 0)
  t.same(failures(), [])
  const weightsOf = ({ run }: Trainer) =>
    run.engine.layout.parameters.map(({ name, offset }) => [name, run.arenas.parameters[offset]!] as const)
  return new Map(exporting().flatMap(weightsOf))
}

async function unsplit(t: Test, { shard: _, pipeline: __, ...spec }: Spec, count: number): Promise<Map<string, number>> {
  const trainers = await Promise.all(Array.from({ length: count }, (_, i) => openTrainer(t, spec, `n${i}`)))
  await regroup(undefined, trainers)
  return await finish(t, trainers)
}

function sameWeights(t: Test, actual: Map<string, number>, expected: Map<string, number>): void {
  const difference = Math.max(...[...expected].map(([name, value]) => Math.abs(value - actual.get(name)!)))
  t.ok(difference < 1e-5, `the weights differ by ${difference}`)
}

t.test('replicas clip by the norm of the whole model, and all parts skip a step that overflows in one', async t => {
  const spec: Spec = { pipeline: 2, precision: 'fp16', optimizer: { name: 'sgd', momentum: 0.9, clipNorm: 1 } }
  const trainers = [...(await openReplica(t, spec, 'a')), ...(await openReplica(t, spec, 'b'))]
  await regroup(undefined, trainers)
  const weights = await finish(t, trainers)
  sameWeights(t, weights, await unsplit(t, spec, 1))
  t.notSame(weights, await unsplit(t, { ...spec, optimizer: { name: 'sgd', momentum: 0.9 } }, 1), 'the gradients were clipped')
  t.same(new Set(trainers.map(({ run }) => run.scaler!.save().skippedSteps)), new Set([2]))
  t.same(
    trainers.flatMap(({ seen }) => seen.epochs),
    [25, 25],
    'one trainer reports each epoch, with each sample counted once'
  )
  t.same(trainers.map(({ seen }) => seen.evaluations).sort(), [0, 0, 0, 2])
  const saving = trainers.filter(({ seen }) => seen.checkpoints > 0)
  t.same(new Set(saving.map(({ member }) => member.node)).size, 1, 'the parts of one replica write the checkpoints')
})

for (const strategy of [{ strategy: 'allreduce' }, { strategy: 'diloco', strategyOptions: { h: 2 } }]) {
  t.test(`with ${strategy.strategy}, a step that one part has applied survives the loss of a different part of each replica`, async t => {
    const spec: Spec = { ...strategy, shard: 2, optimizer: { name: 'sgd', momentum: 0, clipNorm: 1 } }
    const [[a0, a1], [b0, b1]] = [await openReplica(t, spec, 'a'), await openReplica(t, spec, 'b')] as Trainer[][]
    b1!.missesStep = 4
    const first = await regroup(undefined, [a0!, a1!, b0!, b1!])
    // A local step counts before its round is committed, so only the next one shows that.
    const reached = strategy.strategy === 'diloco' ? 5 : 4
    await until(() => a0!.run.progress.step >= reached && b1!.run.prepared?.after.step === 4)
    for (const { generations } of [a1!, b0!]) generations.current!.end()

    const [newA1, newB0] = [await openTrainer(t, spec, 'a', 1), await openTrainer(t, spec, 'b', 0)]
    const trainers = [a0!, newA1, newB0, b1!]
    const { resume } = await regroup(first, trainers)
    t.same([resume.step, resume.lostSteps, resume.from.length], [4, undefined, 2])
    sameWeights(t, await finish(t, trainers), await unsplit(t, spec, 2))
    t.same(b1!.seen.steps, [...new Set(b1!.seen.steps)], 'no step is applied twice')
    for (const { run } of trainers) t.equal(run.samples, 50)
  })
}

/** Trains for 8 steps in one epoch. The default interval passes on one part only, at step 3. Returns the steps that each part saves. */
async function savedSteps(t: Test, trainers: Trainer[]): Promise<number[][]> {
  const saved = trainers.map(({ init, run }, part) => {
    const steps: number[] = []
    init.checkpoints.writeBetweenSteps = init.checkpoints.writeLast = async () => ({
      name: String(steps.push(run.progress.step)),
      step: run.progress.step
    })
    Object.defineProperty(init.checkpoints, 'isOverdue', { get: () => part === 1 && run.progress.step >= 3 && steps.length === 0 })
    return steps
  })
  await regroup(undefined, trainers)
  await finish(t, trainers)
  return saved
}

const oneLongEpoch: Spec = { globalBatch: 2, epochs: 1, steps: 8 }

t.test('all parts of a model file write a checkpoint when the default interval has passed', async t => {
  for (const steps of await savedSteps(t, await openReplica(t, { ...oneLongEpoch, shard: 2 }, 'a'))) t.same(steps, [3, 8])
  const inRounds: Spec = { ...oneLongEpoch, pipeline: 2, strategy: 'diloco', strategyOptions: { h: 2 } }
  for (const steps of await savedSteps(t, await openReplica(t, inRounds, 'a'))) t.same(steps, [4, 8])
})

t.test('the holders of a part stay equal with a codec, also if another part has no weights', async t => {
  const spec: Spec = { pipeline: 3, strategyOptions: { codec: 'int8' } }
  const trainers = await Promise.all(['a', 'b'].flatMap(node => [0, 1, 2].map(index => openTrainer(t, spec, node, index))))
  await regroup(undefined, trainers)
  t.ok((await finish(t, trainers)).get('w1')! > 1, 'it approaches 3')
  const hashes = await Promise.all(trainers.map(({ run }) => run.hash(true)))
  t.same(hashes.slice(0, 3), hashes.slice(3))
})

t.test('parts that come from replicas with different loss scales continue with the same one', async t => {
  const spec: Spec = { pipeline: 2, precision: 'fp16', strategy: 'local-sgd', strategyOptions: { h: 4 } }
  const trainers = await openReplica(t, spec, 'a')
  trainers[1]!.missesStep = 4
  const first = await regroup(undefined, trainers)
  await until(() => trainers[1]!.run.prepared !== undefined && trainers[0]!.run.progress.step >= 4)
  trainers[1]!.run.scaler!.restore({ scale: 4, goodSteps: 0, skippedSteps: 0 })
  await regroup(first, trainers)
  await finish(t, trainers)
  for (const { run } of trainers) t.match(run.scaler!.save(), { scale: 2 ** 14, skippedSteps: 2 })
})

t.test('a trainer whose replica is gone hands over its part, and without it the job starts again', async t => {
  const spec: Spec = { shard: 2, optimizer: { name: 'adam' } }
  const expected = await unsplit(t, spec, 1)
  for (const hasDonor of [true, false]) {
    const [[a0, a1], [b0, b1]] = [await openReplica(t, spec, 'a'), await openReplica(t, spec, 'b')] as Trainer[][]
    b0!.missesStep = 3
    const first = await regroup(undefined, [a0!, a1!, b0!, b1!])
    await until(() => a0!.run.progress.step === 3 && b1!.run.progress.step === 3)
    for (const { generations } of [a1!, b0!, b1!]) generations.current!.end()
    const trainers = [a0!, await openTrainer(t, spec, 'a', 1)]
    const { members, resume } = await regroup(first, trainers, hasDonor ? [b1!] : [])
    t.same([members.length, resume.step, resume.lostSteps], hasDonor ? [3, 3, undefined] : [2, 0, 3])
    sameWeights(t, await finish(t, trainers), expected)
    for (const { run } of trainers) t.equal(run.samples, 50)
  }
})

t.test('a link keeps the order of overlapping sends, takes in a limited amount ahead, and rejects when the generation ends', async t => {
  const trainers = await openReplica(t, { pipeline: 2 }, 'a')
  const mates = trainers.map(({ member }) => member.trainer)
  const ended = new AbortController()
  const [first, second] = trainers.map(({ init: { peers, coordinator } }) => {
    const link = new ChannelLink({ peers, coordinator, mates, folder, generation: 1, signal: ended.signal })
    peers.allow(mates)
    peers.on('message', (from, message) => message.type === 'replica' && link.announced(from, message.value))
    return link
  }) as [ChannelLink, ChannelLink]
  await trainers[0]!.init.peers.connect([trainers[1]!.member], ended.signal)

  const sizes = [0, ...Array.from({ length: 1100 }, (_, i) => 1 + (i % 7))]
  await Promise.all(sizes.map((size, i) => first.send(1, new Uint8Array(size).fill(i))))
  const received = await Promise.all(sizes.map(() => second.receive(0)))
  t.ok(received.every((data, i) => data.length === sizes[i] && data.every(byte => byte === i % 256)))

  let isSent = false
  const large = first.send(1, new Uint8Array(64 * 2 ** 20 + 1).fill(7)).then(() => {
    isSent = true
  })
  await Promise.all([second.send(0, Uint8Array.of(1)), first.receive(1)])
  t.equal(isSent, false, 'more than the limit waits for its receiver')
  t.equal((await second.receive(0)).at(-1), 7)
  await large

  const pending = [first.receive(1), first.send(1, new Uint8Array(65 * 2 ** 20))]
  ended.abort(new AbortedError('the generation has ended'))
  await Promise.all([...pending, first.receive(1), first.send(1, Uint8Array.of(1))].map(call => t.rejects(call, { name: 'AbortedError' })))
})
