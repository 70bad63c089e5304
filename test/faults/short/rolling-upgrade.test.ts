// starts processes
// test/interop/attach/upgrades/rolling-upgrade.test.ts does the same with scripts on separate hosts.
import { join } from 'node:path'
import t from 'tap'
import { RELEASE } from '../../../mesh/admission/releases.ts'
import { Cluster, ended, until } from '../../processes/cluster.ts'
import { machineOfRelease, PREVIOUS_RELEASE, releasesUnavailable as skip } from '../../upgrade/released-nodes.ts'
import { histogram, oneHotJob, readApplied } from '../one-hot.ts'

const SAMPLES = 720

t.test('a job of the previous release applies each sample once per epoch while its nodes are upgraded in turn', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const released = machineOfRelease(cluster, PREVIOUS_RELEASE)
  const nodes = []
  for (const name of ['a', 'b', 'c']) nodes.push(await cluster.join(name, [], released))
  await cluster.members(3)
  let { client } = nodes[0]
  const { job } = await client.submit({ ...(await oneHotJob(join(cluster.folder, 'model'), SAMPLES)), globalBatch: 12, lr: 12 })
  async function trainOnAll(): Promise<void> {
    await until('three trainers', async () => (await client.job(job)).members.length === 3)
    const { step } = await client.job(job)
    await until('more steps', async () => (await client.job(job)).step > step + 40)
  }

  await trainOnAll()
  for (const { name, process } of nodes) {
    process.kill('SIGTERM')
    await ended(process)
    // The job reads a path, for which the changelog asks for this flag.
    client = (await cluster.join(name, ['--allow-data'])).client
    await cluster.members(3)
    await trainOnAll()
  }
  t.same(new Set((await client.status()).members.map(({ release }) => release?.replace(/\d+$/, '0'))), new Set([RELEASE]))
  await client.stop(job)
  await until('the job to stop', async () => (await client.job(job)).state === 'stopped')
  const { weights, epochs } = await readApplied(client, job, join(cluster.folder, 'run'))
  const ahead = (await client.job(job)).samples - epochs * SAMPLES
  t.same(histogram(weights), { [epochs]: SAMPLES - ahead, ...(ahead > 0 && { [epochs + 1]: ahead }) })
})
