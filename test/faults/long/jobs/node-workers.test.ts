// starts processes
import { join } from 'node:path'
import t from 'tap'
import { type JobSpec, readSafetensors } from '../../../../training/index.ts'
import { Cluster, spec, until, Watch } from '../../../processes/cluster.ts'
import { killTrainer, reportingTrainers } from '../../../processes/workers.ts'
import { fetchCheckpoint, histogram, oneHotJob, readCheckpoint } from '../../one-hot.ts'

const SAMPLES = 720
/** With this time per batch, a job outlasts two restarts of a trainer. */
const SLOW_BATCH_MS = 500
const TIMEOUT_MS = 240_000
const options = { timeout: 4 * TIMEOUT_MS }
t.setTimeout(6 * TIMEOUT_MS)

const cluster = await Cluster.create(t)
const oneHot: JobSpec = { ...(await oneHotJob(join(cluster.folder, 'data'), SAMPLES)), worker: 'node', trainers: 4, logEvery: 1 }
const a = await cluster.join('a', ['--cpus', '2', '--label', 'name=a'])
// Its trainers cannot sum in shared memory.
const b = await cluster.join('b', ['--cpus', '2', '--fabric', 'stream'])
await cluster.members(2)

async function start(job: JobSpec, batchMs = 1): Promise<{ job: string; watch: Watch }> {
  cluster.setBatchTime(batchMs)
  const submitted = await a.client.submit(job)
  return { job: submitted.job, watch: new Watch(a.client, submitted.job) }
}

/** Lets a job run to its end, and returns the folder of its last checkpoint. */
async function finish({ job, watch }: { job: string; watch: Watch }) {
  cluster.setBatchTime(1)
  await watch.over
  const { state, message } = await a.client.job(job)
  if (state !== 'done') throw new Error(message)
  return await fetchCheckpoint(a.client, job, join(cluster.folder, 'runs', job))
}

/** Returns how often each sample of the one-hot model was applied. */
const applied = async (run: { job: string; watch: Watch }) => (await readCheckpoint(await finish(run))).weights

const moreSteps = (watch: Watch, count: number, from = watch.step()) =>
  until(`${count} more steps`, () => watch.step() >= from + count, TIMEOUT_MS)

/** Waits until a trainer that was killed has been replaced, and the job has gone on. */
async function replaced(watch: Watch, kill: () => Promise<string[]>): Promise<string[]> {
  const before = watch.generations().length
  const others = await kill()
  await until('four trainers', () => watch.generations().length > before && watch.generations().at(-1) === 4, TIMEOUT_MS)
  await moreSteps(watch, 5)
  return others
}

const onNodeA = { trainers: 2, where: { name: 'a' } }
const decayed = { name: 'sgd', momentum: 0, weightDecay: 0.1, clipNorm: 0.5 } as const
const equivalences: [Partial<JobSpec>, Partial<JobSpec>][] = [
  [{ strategy: 'demo', optimizer: decayed }, onNodeA],
  [{ strategy: 'bmuf', strategyOptions: { h: 8 }, optimizer: { name: 'adamw' } }, { trainers: 4 }],
  [{ strategy: 'softsync', optimizer: decayed }, onNodeA]
]
for (const [settings, placement] of equivalences) {
  t.test(`${settings.strategy}: nodes of two trainers give the bits of trainers with a doubled batch`, { ...options }, async t => {
    const common = spec({ ...settings, data: 'digits?train=200&test=20', epochs: 2 })
    const weights = async (job: JobSpec) => {
      const checkpoint = await finish(await start(job))
      const { tensors } = await readSafetensors(join(checkpoint, 'state.safetensors'))
      return [...tensors].flatMap(([name, { data }]) => (name.startsWith('@') ? [] : Array.from(data)))
    }
    const actual = await weights({ ...common, ...placement, worker: 'node', batch: 4 })
    // Two micro-batches are rounded like the gradients of two trainers. DeMo's signs would amplify any other rounding.
    const expected = await weights({ ...common, trainers: Number(placement.trainers) / 2, batch: 4, accumulate: 2 })
    t.equal(expected.filter((value, i) => value !== actual[i]).length, 0, `none of ${expected.length} weights differs`)
  })
}

t.test('local-sgd: every sample is applied once per epoch although a follower and a leader are killed', { ...options }, async t => {
  const epochs = 5
  const job = { ...oneHot, strategy: 'local-sgd', strategyOptions: { h: 4 }, globalBatch: 12, lr: 12, epochs }
  const run = await start(job, SLOW_BATCH_MS)
  await moreSteps(run.watch, 6)
  await replaced(run.watch, () => killTrainer(a, (_, index) => index === 1))
  await replaced(run.watch, () => killTrainer(b, (_, index) => index === 0))
  t.same(histogram(await applied(run)), { [epochs]: SAMPLES })
  t.same([...run.watch.epochs().values()], new Array(epochs).fill({ committed: SAMPLES, duplicated: 0 }))
})

t.test('shards: a killed follower costs no sample, and a killed leader is replaced by its follower', { ...options }, async t => {
  const [epochs, batch] = [6, 4]
  const range = 8 * batch
  // The model's gradients are means, so a weight grows by 1 in a step of two trainers and by 2 in a step of one.
  const sharded = { strategy: 'softsync', strategyOptions: { n: 0, rule: 'fixed', momentum: 0 }, batch, lr: 2 * batch, epochs }
  const run = await start({ ...oneHot, ...sharded }, SLOW_BATCH_MS)
  const { watch } = run
  const warnings = () => watch.events.filter(e => e.type === 'log' && /lost while training/.test(e.message))
  await moreSteps(watch, 6)
  const leaders = reportingTrainers(watch)
  await replaced(watch, () => killTrainer(a, trainer => !leaders.includes(trainer)))
  t.same([reportingTrainers(watch), warnings()], [leaders, []], 'the restarted trainer displaces no leader')
  const [follower] = await replaced(watch, () => killTrainer(b, trainer => leaders.includes(trainer)))
  await until('the follower to lead', () => reportingTrainers(watch).includes(follower), TIMEOUT_MS)
  const weights = await applied(run)
  t.same(reportingTrainers(watch), [...leaders, follower])
  t.same([...new Set([...watch.epochs().values()].map(epoch => epoch.committed))], [SAMPLES])
  const lacking = weights.filter(weight => weight < epochs).length
  t.ok(lacking <= range, `${lacking} samples lack an update`)
})

t.test('gossip: a job on one node goes on from its checkpoint when its leader is killed', { ...options }, async t => {
  const epochs = 2
  const run = await start({ ...oneHot, ...onNodeA, strategy: 'gossip', globalBatch: 8, lr: 8, epochs, checkpointEvery: 20 }, 100)
  await run.watch.event('a checkpoint', e => e.type === 'checkpoint' && e.step > 0)
  await killTrainer(a, trainer => reportingTrainers(run.watch).includes(trainer))
  t.same(histogram(await applied(run)), { [epochs]: SAMPLES })
})
