// starts processes
// A balanced job on real nodes. The weights of a one-hot model show how often each sample was applied.
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { histogram, oneHotJob, readApplied } from '../../one-hot.ts'

const SAMPLES = 720
const GLOBAL_BATCH = 24

t.setTimeout(600_000)

t.test('slow trainers get fewer samples and stay in the job, and every sample is applied once across a kill and a join', async t => {
  const cluster = await Cluster.create(t, { batchMs: 2 })
  const slowFile = join(cluster.folder, 'slow-batch-time')
  await writeFile(slowFile, '150')
  const slowMachine = { address: '127.0.0.1', enter: [], env: { GRADMESH_TEST_BATCH_TIME_FILE: slowFile } }
  const { client } = await cluster.join('first')
  const [victim, slow] = await Promise.all([cluster.join('second'), cluster.join('slow', [], slowMachine)])
  await cluster.members(3)
  // A micro-batch takes a fixed time, so the time of a step grows with the share.
  const settings = { globalBatch: GLOBAL_BATCH, lr: GLOBAL_BATCH, balance: true, maxBatch: 4, logEvery: 1 } as const
  const { job } = await client.submit({ ...(await oneHotJob(join(cluster.folder, 'data'), SAMPLES)), ...settings })
  const watch = new Watch(client, job)
  const relieved = (peer: string, after: number) =>
    watch.event('the slow trainer to get fewer samples', e => e.type === 'metrics' && e.node === peer && e.step > after && e.share! <= 6)
  await relieved(slow.peer, 0)
  await watch.event('the split to be logged', e => e.type === 'log' && /^samples per step from step \d+ on: \d+ for rank 0/.test(e.message))

  await victim.kill()
  const joined = await cluster.join('new', [], slowMachine)
  await relieved(joined.peer, 0)
  await relieved(slow.peer, watch.step())
  await until('an epoch to end', () => watch.epochs().size > 0)
  await client.stop(job)
  await watch.over

  const { epochs, weights } = await readApplied(client, job, join(cluster.folder, 'run'))
  const ahead = (await client.job(job)).samples - epochs * SAMPLES
  t.same(histogram(weights), { [epochs]: SAMPLES - ahead, ...(ahead > 0 && { [epochs + 1]: ahead }) })
  t.same([...new Set([...watch.epochs().values()].map(e => `${e.committed}+${e.duplicated}`))], [`${SAMPLES}+0`])
  const slowTrainers = watch.events.flatMap(e => (e.type === 'metrics' && e.node === slow.peer ? [e.trainer] : []))
  t.equal(new Set(slowTrainers).size, 1, 'the slow trainer was never replaced')
})
