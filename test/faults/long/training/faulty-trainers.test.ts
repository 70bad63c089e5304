// starts processes
import { existsSync } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { evaluatorOf } from '../../../../jobs/coordinator/group.ts'
import type { JobEvent } from '../../../../node/service-types.ts'
import type { JobSpec } from '../../../../training/index.ts'
import { BACKGROUND_BATCH_TIME_MS, Cluster, type ClusterNode, SLOW_DEVICE, spec, until, Watch } from '../../../processes/cluster.ts'

t.setTimeout(900_000)
const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
const faultFile = (name: string) => join(cluster.folder, `${name}.fault`)
const NODE_OPTIONS = `${SLOW_DEVICE} --import=${new URL('../../faulty-engine.mjs', import.meta.url)}`
const joinAs = (name: string) =>
  cluster.join(name, [], { address: '127.0.0.1', enter: [], env: { NODE_OPTIONS, GRADMESH_TEST_FAULT_FILE: faultFile(name) } })
const a = await joinAs('a')
const b = await joinAs('b')

function inject(node: ClusterNode, fault: 'hang' | 'diverge'): Promise<void> {
  return writeFile(faultFile(node.name), fault)
}

/** Submits a job that runs until it is stopped, and waits until both trainers have made steps. */
async function start(overrides: Partial<JobSpec>) {
  await cluster.members(2)
  const { job } = await b.client.submit(spec({ trainers: 2, epochs: 1000, logEvery: 1, ...overrides }))
  const watch = new Watch(b.client, job)
  /** Returns the trainers of a node that have reported steps, the oldest first. */
  const trainersOn = ({ peer }: ClusterNode) => [
    ...new Set(watch.events.flatMap(e => (e.type === 'metrics' && e.node === peer ? [e.trainer] : [])))
  ]
  const logged = (pattern: RegExp) => watch.events.flatMap(e => (e.type === 'log' && pattern.test(e.message) ? [e] : []))
  const stop = async () => {
    await b.client.stop(job)
    await watch.over
    return await b.client.job(job)
  }
  await until('both trainers to train', () => trainersOn(a).length > 0 && trainersOn(b).length > 0)
  return { job, watch, trainersOn, logged, stop }
}

// With synchronized batch normalization, the healthy trainer waits in the middle of its own computation.
const normalized = join(cluster.folder, 'normalized.json')
const layers = [
  { type: 'innerProduct', name: 'hidden', outputs: 8 },
  { type: 'batchNorm', name: 'norm' },
  { type: 'innerProduct', name: 'scores', outputs: 10 }
]
await writeFile(normalized, JSON.stringify({ layers }))

for (const settings of [{ strategy: 'allreduce', model: normalized, syncBatchNorm: true as const }, { strategy: 'gossip' }]) {
  t.test(`${settings.strategy}: the step timeout restarts the trainer that hangs, and no other`, async t => {
    const { trainersOn, logged, stop } = await start({ ...settings, stepTimeout: 10_000 })
    await inject(a, 'hang')
    await until("a's next trainer to train", () => trainersOn(a).length === 2)
    const restarted = logged(/^the trainer was still computing a step after 10 s/).map(e => e.node)
    t.same(restarted, [a.peer])
    t.equal(trainersOn(b).length, 1)
    t.match(await stop(), { state: 'stopped', message: 'stopped', checkpoint: /^\d+$/ })
  })
}

t.test('without a step timeout, the job names the trainer that hangs, and a stop saves the state of the other', async t => {
  const { job, watch, trainersOn, logged, stop } = await start({})
  // The evaluator is the first to be asked for a checkpoint.
  const [hung, healthy] = evaluatorOf(job, [...trainersOn(a), ...trainersOn(b)]) === trainersOn(a)[0] ? [a, b] : [b, a]
  await inject(hung, 'hang')
  const named = /^the trainer cpu:0 on .+ has been computing a step for \d+ s, .*--step-timeout/
  await until('the status to name the trainer', async () => named.test((await b.client.job(job)).message ?? ''))
  await until('the warning', () => logged(named).length > 0)
  const warned = logged(named).map(e => e.node)
  t.same(warned, [hung.peer])
  const stopped = await stop()
  t.match(stopped, { state: 'stopped', message: 'stopped', step: watch.step() })
  t.ok(existsSync(join(cluster.folder, healthy.name, 'jobs', job, 'checkpoints', stopped.checkpoint!, 'manifest.json')))
})

t.test('a gossip trainer that diverges fails the job only if it is in contact with the others', async t => {
  const { job, watch, trainersOn, logged } = await start({ strategy: 'gossip' })
  const frozen = [a.process.pid!, ...(await a.client.status()).trainers.map(trainer => trainer.pid)]
  for (const pid of frozen) process.kill(pid, 'SIGSTOP')
  try {
    await until('b to lose the other trainer', () => logged(/lost while training/).length > 0)
    // The second trainer starts inside the partition, and never learns of another one.
    for (const count of [2, 3]) {
      await inject(b, 'diverge')
      await until(`trainer ${count} of b to train`, () => trainersOn(b).length === count)
    }
  } finally {
    for (const pid of frozen) process.kill(pid, 'SIGCONT')
  }
  t.equal(logged(/^the trainer is cut off from the others, so only it restarts: training diverged/).length, 1)
  const last = trainersOn(b).at(-1)
  const from = watch.events.length
  const isLinked = (e: JobEvent) => e.type === 'metrics' && e.trainer === last && Object.keys(e.links ?? {}).length > 0
  await until('the trainers to meet', () => watch.events.slice(from).some(isLinked))
  await inject(b, 'diverge')
  await watch.over
  t.match(await b.client.job(job), { state: 'failed', message: /^training diverged/ })
})
