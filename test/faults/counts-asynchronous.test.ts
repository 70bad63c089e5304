// starts processes
import { join } from 'node:path'
import t from 'tap'
import type { JobSpec } from '../../actors/training/index.ts'
import { ended, Watch } from '../processes/cluster.ts'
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
} from './counts.ts'
import { oneHotJob } from './one-hot.ts'
import { COUNTED } from './strategies.ts'

/** Three trainers need at least 100 s for its first epoch. */
const large = await oneHotJob(join(cluster.folder, 'large'), 120_000)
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

t.test('shards: after a kill and a join, the weights hold most of the reported samples', async t => {
  const { job, watch } = await start(sharded)
  await replaceNode(job, watch, { slowly: false })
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
    await replaceNode(job, watch, { slowly: false })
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
  t.same([...strategiesUnderKill].sort(), COUNTED.asynchronous.toSorted())
})
