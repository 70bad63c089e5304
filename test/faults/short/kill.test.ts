// starts processes
import t, { type Test } from 'tap'
import type { ControlClient } from '../../../cli/control/client.ts'
import { createLedger, mergeLedger, sampleCounts } from '../../../jobs/ledger/index.ts'
import { tcpAllreduceAvailable } from '../../../native/index.ts'
import { Cluster, spec, until, Watch } from '../../processes/cluster.ts'

const all = 1200
const data = `digits?train=${all}&test=100`
/**
 * The number of samples that may be trained twice. Each membership change, even one caused by a node that was too busy to answer, may
 * repeat the current range of four batches on each of three trainers. A synchronous job repeats nothing.
 */
const inFlight = (strategy: string, watch: Watch) => (strategy === 'gossip' ? watch.generations().length * 3 * 4 * 8 : 0)

for (const [strategy, ...flags] of [['allreduce'], ['allreduce', '--fabric', 'stream'], ['gossip']]) {
  t.test([strategy, ...flags].join(' '), async t => {
    const cluster = await Cluster.create(t)
    await cluster.join('a', flags)
    await Promise.all([cluster.join('b', flags), cluster.join('c', flags)])
    await cluster.members(3)
    await t.test('the first of three nodes is killed and a fourth joins mid-job: it takes part, and no sample is lost', t =>
      firstIsKilled(t, cluster, strategy, flags)
    )
    await cluster.members(3)
    await t.test('the job finishes after kill -9 of the last of three nodes', t => lastIsKilled(t, cluster, strategy))
  })
}

async function firstIsKilled(t: Test, cluster: Cluster, strategy: string, flags: string[]): Promise<void> {
  const [a, b] = cluster.nodes
  // The job outlasts the test, so nothing depends on the training speed.
  const epochs = 1000
  const { job } = await a.client.submit(spec({ strategy, data, epochs, lr: 0.01, logEvery: 1 }))
  const watch = new Watch(b.client, job)
  const trainers = (from: number) => new Set(watch.events.flatMap(e => (e.type === 'metrics' && e.step >= from ? [e.trainer] : [])))
  const losses = (of: (trainer: string) => boolean) => watch.events.flatMap(e => (e.type === 'metrics' && of(e.trainer) ? [e.loss] : []))
  // By then, trained parameters can be distinguished from a fresh start.
  const learnt = () => mean(losses(() => true).slice(-30)) < 1.2
  await until('all to have trained for a while', () => trainers(30).size === 3 && learnt())
  const before = trainers(0)
  const started = performance.now()
  const d = await cluster.replace(a, 'd', watch, flags)
  const first = await watch.event('the new node to train', e => e.type === 'metrics' && !before.has(e.trainer))
  t.comment(`${strategy}: ${((performance.now() - started) / 1000).toFixed(1)} s from the kill to the new node's first step`)
  if (first.type !== 'metrics') return
  t.ok(first.step > 30, `it counts on from the others' steps, and its rate with it: ${first.step}`)
  const own = await until('ten steps of it', () => {
    const all = losses(trainer => trainer === first.trainer)
    return all.length < 10 ? undefined : mean(all.slice(0, 10))
  })
  const fresh = mean(losses(trainer => trainer !== first.trainer).slice(0, 10))
  t.ok(own < (fresh + 1.2) / 2, `a loss of ${own}, where the others began with ${fresh}: their parameters`)
  await until('the new node to know all three', async () => (await d.client.job(job)).members.length === 3)
  await watch.event('a whole epoch with it', e => e.type === 'epoch' && e.epoch > first.epoch)
  await b.client.stop(job)
  await watch.over
  t.equal((await d.client.job(job)).state, 'stopped')
  t.equal(d.output().includes('allreduce runs natively over encrypted data connections'), flags.length > 0 && tcpAllreduceAvailable)

  const manifest = await lastManifest(b.client, job)
  const told = [...watch.epochs()].filter(([epoch]) => epoch < manifest.epoch)
  t.ok(told.length > 0)
  for (const [epoch, { committed }] of told) t.equal(committed, all, `epoch ${epoch} commits every sample, once`)
  // The end of the epoch in which a node dies may have been reported only to that node.
  if (strategy === 'allreduce') t.ok(manifest.epoch - told.length <= 1, `${told.length} of ${manifest.epoch} epochs were told`)
  else {
    const ledger = createLedger({ job, samples: all, rangeSize: 4 * 8, epochs })
    mergeLedger(ledger, Buffer.from(manifest.ledger!, 'base64'))
    let twice = 0
    for (let epoch = 0; epoch < manifest.epoch; epoch++) {
      const { committed, duplicated } = sampleCounts(ledger, epoch)
      t.equal(committed, all, `the checkpoint's ledger: epoch ${epoch} is whole`)
      twice += duplicated
    }
    t.ok(twice <= inFlight(strategy, watch), `${twice} samples were trained twice`)
  }
}

async function lastIsKilled(t: Test, cluster: Cluster, strategy: string): Promise<void> {
  const [a, b, c] = cluster.nodes.slice(-3)
  const { job } = await a.client.submit(spec({ strategy, data, trainers: 3, wait: true, epochs: 4, logEvery: 1 }))
  const watch = new Watch(b.client, job)
  // This happens immediately, because the job must still be running.
  await watch.event('a step', e => e.type === 'metrics')
  await c.kill()
  await watch.over
  t.equal((await b.client.job(job)).state, 'done')
  const epochs = watch.epochs()
  t.same([...epochs.keys()].sort(), [0, 1, 2, 3])
  for (const [epoch, { committed, duplicated }] of epochs) {
    t.equal(committed, all, `epoch ${epoch} commits every sample, once`)
    t.ok(duplicated <= inFlight(strategy, watch), `${duplicated} duplicated`)
  }
  t.ok(watch.generations().includes(2), `continued with two trainers: ${watch.generations()}`)
}

function mean(values: number[]): number {
  return values.reduce((sum, value) => sum + value, 0) / values.length
}

/** Returns the job's state according to its newest checkpoint. */
async function lastManifest(client: ControlClient, job: string): Promise<{ epoch: number; ledger?: string }> {
  const names = (await client.files(job)).map(f => f.name).filter(name => name.endsWith('manifest.json'))
  const chunks: Uint8Array[] = []
  for await (const chunk of client.file(job, names.sort().at(-1)!)) chunks.push(chunk)
  return JSON.parse(Buffer.concat(chunks).toString())
}
