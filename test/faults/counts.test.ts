// starts processes
// The reported sample counts are compared with what the weights of a one-hot model say, while real nodes are killed and added.
import { join } from 'node:path'
import t, { type Test } from 'tap'
import type { JobEvent, JobSpec } from '../../actors/training/index.ts'
import { Cluster, ended, until, Watch } from '../processes/cluster.ts'
import { type Applied, histogram, oneHotJob, readApplied } from './one-hot.ts'
import { COUNTED } from './strategies.ts'

t.setTimeout(1_200_000)
const cluster = await Cluster.create(t)
/** The tests act through this node, which is never killed. */
const { client } = await cluster.join('first')
const others = await Promise.all([cluster.join('second'), cluster.join('third')])
let started = 0
const strategiesUnderKill = new Set<string>()

/** Submits a job and waits until three trainers have reported steps. */
async function start(spec: JobSpec): Promise<{ job: string; watch: Watch }> {
  await cluster.members(3)
  const { job } = await client.submit(spec)
  const watch = new Watch(client, job)
  await until('three trainers to train', () => trainersOf(watch.events).size >= 3)
  return { job, watch }
}

/** Kills a node, adds a new one, and waits until its trainer has trained. */
async function replaceNode(job: string, watch: Watch): Promise<void> {
  strategiesUnderKill.add((await client.job(job)).spec.strategy)
  const before = trainersOf(watch.events)
  await others.shift()!.kill()
  others.push(await cluster.join(`node${++started}`))
  await watch.event('the new trainer to train', e => e.type === 'metrics' && !before.has(e.trainer))
}

async function waitForEpochs(watch: Watch, count: number): Promise<void> {
  const from = watch.epochs().size
  await until(`${count} more epochs`, () => watch.epochs().size >= from + count)
}

/** Waits for the end of a job. Returns its last checkpoint, and the number of samples that it reports. */
async function outcome(job: string, watch: Watch): Promise<Applied & { samples: number }> {
  await watch.over
  return { ...(await readApplied(client, job, join(cluster.folder, 'runs', job))), samples: (await client.job(job)).samples }
}

function trainersOf(events: JobEvent[]): Set<string> {
  return new Set(events.flatMap(e => (e.type === 'metrics' ? [e.trainer] : [])))
}

function assertEachEventOnce(t: Test, events: JobEvent[]): void {
  const keys = events.flatMap(e => {
    if (e.type === 'epoch') return [`epoch ${e.epoch} with ${e.duplicated} duplicates`]
    if (e.type === 'evaluation') return [`evaluation at step ${e.step} of epoch ${e.epoch}`]
    return e.type === 'checkpoint' ? [`checkpoint ${e.name}`] : []
  })
  const repeats = keys.filter((key, i) => keys.indexOf(key) !== i)
  t.same(repeats, [], 'no event is repeated')
}

const SAMPLES = 720
/** Each step is the mean over 12 samples, and two or three ranks have equal parts of them. */
const evenSteps: Partial<JobSpec> = { globalBatch: 12, lr: 12 }
/** The steps vary in size and are uneven at the end of an epoch. Without memory, RMSProp moves a weight by the learning rate regardless. */
const unevenSteps: Partial<JobSpec> = { batch: 7, lr: 1, optimizer: { name: 'rmsprop', rho: 0, epsilon: 1e-8 } }

const synchronous: Record<string, Partial<JobSpec>> = {
  allreduce: evenSteps,
  'a codec': { ...unevenSteps, strategyOptions: { codec: 'fp16' } },
  'robust aggregation': { ...unevenSteps, strategyOptions: { aggregate: 'trimmed-mean:0' } },
  'backup workers': { ...unevenSteps, strategyOptions: { 'backup-workers': 1 } },
  'local SGD': { ...evenSteps, strategy: 'local-sgd', strategyOptions: { h: 7 } },
  // BMUF and SlowMo differ from it only in the outer update. An epoch has 60 steps.
  'DiLoCo, with rounds longer than an epoch': {
    ...evenSteps,
    strategy: 'diloco',
    strategyOptions: { h: 130, 'outer-lr': 1, 'outer-momentum': 0 }
  }
}

const base = await oneHotJob(join(cluster.folder, 'small'), SAMPLES)
const large = await oneHotJob(join(cluster.folder, 'large'), 400_000)

for (const [name, settings] of Object.entries(synchronous)) {
  t.test(`${name}: every sample is applied once per epoch across a kill, a join and a resume, as reported`, async t => {
    const { job, watch } = await start({ ...base, ...settings })
    await replaceNode(job, watch)
    await waitForEpochs(watch, 1)
    await client.stop(job)
    const stopped = await outcome(job, watch)
    const ahead = stopped.samples - stopped.epochs * SAMPLES
    const expected = { [stopped.epochs]: SAMPLES - ahead, ...(ahead > 0 && { [stopped.epochs + 1]: ahead }) }
    t.same(histogram(stopped.weights), expected, `the ${stopped.samples} samples that were reported are in the checkpoint`)

    const epochs = stopped.epochs + 2
    const resumed = await client.submit({ ...base, ...settings, epochs, resume: stopped.checkpoint })
    const rest = new Watch(client, resumed.job)
    const done = await outcome(resumed.job, rest)
    t.same(histogram(done.weights), { [epochs]: SAMPLES })
    t.equal(done.samples, epochs * SAMPLES)
    t.same([...rest.epochs().keys()], [epochs - 2, epochs - 1], 'the resumed job reports only its own epochs')
    const counts = new Set([...watch.epochs().values(), ...rest.epochs().values()].map(e => `${e.committed}+${e.duplicated}`))
    t.same([...counts], [`${SAMPLES}+0`])
    assertEachEventOnce(t, watch.events)
  })
}

const BATCH = 8
/** Ten ranges of four batches. A kill and a stop interrupt four ranges, and the rest is for updates that were in flight. */
const TOLERANCE = 10 * 4 * BATCH
/** A kill or a stop also loses the updates that were not delivered yet. Their number depends on timing; on a busy machine it reached 6.5 %. */
const allowedLoss = (samples: number) => Math.max(TOLERANCE, 0.15 * samples)
/** The owner of a shard applies each gradient as it is. */
const sharded: JobSpec = { ...base, batch: BATCH, lr: BATCH, strategy: 'softsync', strategyOptions: { n: 0, rule: 'fixed', momentum: 0 } }

function sum(values: Iterable<number>): number {
  return [...values].reduce((a, b) => a + b, 0)
}

function warnedOfLoss(watch: Watch): boolean {
  return watch.events.some(e => e.type === 'log' && /lost while training/.test(e.message))
}

t.test('shards: when a node leaves in order, the weights hold exactly the reported samples', async t => {
  const { job, watch } = await start({ ...sharded, epochs: 10 })
  const leaving = others.shift()!
  await leaving.client.leave()
  await ended(leaving.process)
  const done = await outcome(job, watch)
  others.push(await cluster.join(`node${++started}`))
  const duplicated = sum([...watch.epochs().values()].map(e => e.duplicated))
  t.notOk(warnedOfLoss(watch))
  t.equal(done.samples, 10 * SAMPLES)
  t.ok(
    done.weights.every(weight => weight >= 10),
    'no sample is lost'
  )
  t.equal(sum(done.weights), done.samples + duplicated)
  assertEachEventOnce(t, watch.events)
})

t.test('shards: after a kill and a join, the weights hold most of the reported samples', async t => {
  const { job, watch } = await start(sharded)
  await replaceNode(job, watch)
  await waitForEpochs(watch, 2)
  await client.stop(job)
  const stopped = await outcome(job, watch)
  const epochs = stopped.epochs + 2
  const resumed = await client.submit({ ...sharded, epochs, resume: stopped.checkpoint })
  const rest = new Watch(client, resumed.job)
  const done = await outcome(resumed.job, rest)
  const lost = sum(done.weights.map(weight => Math.max(0, epochs - weight)))
  const repeated = sum(done.weights.map(weight => Math.max(0, weight - epochs)))
  const duplicated = sum([...watch.epochs().values(), ...rest.epochs().values()].map(e => e.duplicated))
  t.equal(done.samples, epochs * SAMPLES)
  t.ok(lost <= allowedLoss(done.samples), `${lost} of ${done.samples} samples were lost`)
  t.ok(repeated <= duplicated + TOLERANCE, `${repeated} were repeated, and ${duplicated} of them reported`)
  assertEachEventOnce(t, watch.events)
})

// Averaging scales an update by the share of its replica, so here a weight only says whether its sample reached the model. The job is
// therefore stopped within its first epoch.
for (const strategy of ['gossip', 'd-psgd', 'ad-psgd']) {
  t.test(`${strategy}: after a kill and a join, most reported samples are in the checkpoint`, async t => {
    const { job, watch } = await start({ ...large, batch: BATCH, lr: BATCH, strategy })
    await replaceNode(job, watch)
    await client.stop(job)
    const stopped = await outcome(job, watch)
    const applied = stopped.weights.filter(weight => weight > 0).length
    t.ok(
      Math.abs(applied - stopped.samples) <= allowedLoss(stopped.samples),
      `${applied} samples were applied and ${stopped.samples} reported`
    )
    t.ok(warnedOfLoss(watch), 'the job says that its count is not exact')
  })
}

t.test('gossip: every epoch is reported once although a killed node returns', async t => {
  const epochs = 15
  const { watch } = await start({ ...base, batch: BATCH, lr: BATCH, strategy: 'gossip', epochs })
  await waitForEpochs(watch, 2)
  const returning = others.shift()!
  await returning.kill()
  others.push(await cluster.join(returning.name))
  await watch.over
  t.equal(watch.epochs().size, epochs)
  assertEachEventOnce(t, watch.events)
})

t.test('a node was killed under each strategy that strategies.test.ts leaves to this file', async t => {
  t.same([...strategiesUnderKill].sort(), COUNTED.toSorted())
})
