// starts processes
import { globSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import t from 'tap'
import type { JobEvent } from '../../../../node/service-types.ts'
import type { JobSpec } from '../../../../training/index.ts'
import { ended, until, Watch } from '../../../processes/cluster.ts'
import {
  assertEachEventOnce,
  base,
  client,
  cluster,
  newNodeName,
  others,
  outcome,
  replaceNode,
  SAMPLES,
  start,
  strategiesUnderKill,
  waitForEpochs
} from '../../counts.ts'
import { oneHotJob, readCheckpoint } from '../../one-hot.ts'
import { COUNTED } from '../../strategies.ts'

/** Three trainers need at least 100 s for its first epoch. */
const large = await oneHotJob(join(cluster.folder, 'large'), 120_000)
const BATCH = 8
/**
 * A stop loses nothing, so only a killed trainer takes updates with it: those that it had not passed on. It starts an exchange in every step
 * in which none is in progress. If exchanges are faster than steps, that leaves its last step and the one in flight, which is less than a
 * range. Its unfinished range is trained again, and so are the gradients in flight to its shards.
 */
const RANGE = 4 * BATCH
/** The time of a step around a kill. An exchange takes a few milliseconds. */
const SLOW_STEP_MS = 500
/** The owner of a shard applies each gradient as it is. */
const sharded: JobSpec = { ...base, batch: BATCH, lr: BATCH, strategy: 'softsync', strategyOptions: { n: 0, rule: 'fixed', momentum: 0 } }

function sum(values: Iterable<number>): number {
  return [...values].reduce((a, b) => a + b, 0)
}

function warnedOfLoss(watch: Watch): boolean {
  return watch.events.some(e => e.type === 'log' && /lost while training/.test(e.message))
}

/** Replaces a node at a moment when the steps are so slow that the exchanges keep up with them. */
async function replaceNodeBetweenSlowSteps(job: string, watch: Watch): Promise<void> {
  const steps = (from: number) => Map.groupBy(watch.events.slice(from).filter(isSlowStep), e => e.trainer)
  const from = watch.events.length
  cluster.setBatchTime(SLOW_STEP_MS)
  await until('three slow steps of each trainer', () => [...steps(from).values()].filter(own => own.length >= 3).length === 3)
  await replaceNode(job, watch)
}

function isSlowStep(event: JobEvent): event is JobEvent & { type: 'metrics' } {
  return event.type === 'metrics' && event.computeMs + event.exchangeMs >= SLOW_STEP_MS
}

t.test('shards: when a node leaves in order, the weights hold exactly the reported samples', async t => {
  const { job, watch } = await start({ ...sharded, epochs: 10 })
  const leaving = others.shift()!
  await leaving.client.leave()
  await ended(leaving.process)
  const done = await outcome(job, watch)
  others.push(await cluster.join(newNodeName()))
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

t.test('shards: after a kill and a join, the weights lack at most one range of the reported samples', async t => {
  const { job, watch } = await start({ ...sharded, logEvery: 1 })
  await replaceNodeBetweenSlowSteps(job, watch)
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
  t.ok(lost <= RANGE, `${lost} of ${done.samples} samples were lost`)
  t.ok(repeated <= duplicated + 2 * RANGE, `${repeated} were repeated, and ${duplicated} of them reported`)
  assertEachEventOnce(t, watch.events)
})

// Averaging scales an update by the share of its replica, so here a weight only says whether its sample reached the model. The job is
// therefore stopped within its first epoch.
for (const strategy of ['gossip', 'd-psgd', 'ad-psgd']) {
  t.test(`${strategy}: after a kill and a join, the checkpoint is within one range of the reported samples`, async t => {
    const { job, watch } = await start({ ...large, batch: BATCH, lr: BATCH, strategy, logEvery: 1 })
    await replaceNodeBetweenSlowSteps(job, watch)
    await client.stop(job)
    const stopped = await outcome(job, watch)
    const applied = stopped.weights.filter(weight => weight > 0).length
    t.ok(Math.abs(applied - stopped.samples) <= RANGE, `${applied} samples were applied and ${stopped.samples} reported`)
    t.ok(warnedOfLoss(watch), 'the job says that its count is not exact')
  })
}

// With this probability, nearly all updates are still only in the replica that made them when the job is stopped.
const rareGossip: JobSpec = { ...large, batch: BATCH, lr: BATCH, strategy: 'gosgd', strategyOptions: { probability: 0.001 } }

for (const spec of [rareGossip, { ...sharded, model: large.model, data: large.data }]) {
  t.test(`${spec.strategy}: a stop saves exactly the reported samples`, async t => {
    const { job, watch } = await start(spec)
    await client.stop(job)
    const stopped = await outcome(job, watch)
    t.equal(stopped.weights.filter(weight => weight > 0).length, stopped.samples)
    t.ok(stopped.samples >= 3 * RANGE)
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

t.test('gosgd: when all nodes shut down, the newest checkpoint holds exactly the samples that it counts', async t => {
  const { job } = await start(rareGossip)
  const running = cluster.nodes.filter(({ process }) => process.exitCode === null && process.signalCode === null)
  for (const node of running) node.process.kill('SIGTERM')
  await Promise.all(running.map(node => ended(node.process)))
  const manifests = globSync(join(cluster.folder, '*', 'jobs', job, 'checkpoints', '*', 'manifest.json')).map(path => dirname(path))
  const newest = manifests.sort((a, b) => basename(a).localeCompare(basename(b))).at(-1)!
  const { weights, position } = await readCheckpoint(newest)
  t.equal(weights.filter(weight => weight > 0).length, position)
  t.ok(position >= 3 * RANGE)
})

t.test('a node was killed under each strategy that strategies.test.ts leaves to this file', async t => {
  t.same([...strategiesUnderKill].sort(), COUNTED.asynchronous.toSorted())
})
