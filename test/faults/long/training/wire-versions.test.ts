// starts processes
import { createHash } from 'node:crypto'
import { join } from 'node:path'
import t from 'tap'
import { tcpAllreduceAvailable } from '../../../../native/index.ts'
import { readSafetensors } from '../../../../training/checkpoint/safetensors.ts'
import type { JobSpec } from '../../../../training/index.ts'
import { Cluster, ended, spec, until, Watch } from '../../../processes/cluster.ts'
import { writeNormalizedModel } from '../../../training/trainer/normalized-model.ts'
import { machineWithAddon, releasesUnavailable as skip } from '../../../upgrade/released-nodes.ts'
import { fetchCheckpoint } from '../../one-hot.ts'

const FLAGS = ['--fabric', 'stream']

t.test('a seed gives the same bits on the previous release, in a mixed group and on this release', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const released = machineWithAddon(cluster, '0.8.0')
  for (const name of ['a', 'b']) await cluster.join(name, FLAGS, released)
  const model = await writeNormalizedModel(join(cluster.folder, 'model'))
  const nativeSums = () => cluster.nodes[0].output().split('allreduce runs natively').length

  async function train(settings: Partial<JobSpec>) {
    await cluster.members(2)
    const { client } = cluster.nodes[0]
    const before = nativeSums()
    const { job } = await client.submit(spec({ model, data: 'digits?train=200&test=20', trainers: 2, wait: true, ...settings }))
    const watch = new Watch(client, job)
    await until('the end of the job', async () => ['done', 'failed'].includes((await client.job(job)).state))
    await watch.over
    t.match(await client.job(job), { state: 'done', samples: 400 })
    t.same(watch.generations(), [2])
    const checkpoint = await fetchCheckpoint(client, job, join(cluster.folder, job))
    const { tensors } = await readSafetensors(join(checkpoint, 'state.safetensors'))
    const hash = createHash('sha256')
    // With local steps, each trainer has an optimizer state of its own.
    for (const [name, { data }] of tensors) if (name !== '@optimizer') hash.update(data)
    return { hash: hash.digest('hex'), isNative: nativeSums() > before }
  }
  const localSteps = { strategy: 'local-sgd', strategyOptions: { h: 8 } }
  const trainBoth = async () => ({ steps: await train({ syncBatchNorm: true }), rounds: await train(localSteps) })
  async function upgrade(index: number): Promise<void> {
    const { name, process } = cluster.nodes[index]
    process.kill('SIGTERM')
    await ended(process)
    await cluster.join(name, FLAGS)
  }

  const { steps, rounds } = await trainBoth()
  t.same([steps.isNative, rounds.isNative], [tcpAllreduceAvailable, tcpAllreduceAvailable])
  await upgrade(0)
  t.same(await trainBoth(), { steps, rounds }, 'a mixed group')
  // The shares of this job depend on timings, and so do its bits.
  await train({ batch: undefined, globalBatch: 16, balance: true })
  await upgrade(1)
  t.same(await trainBoth(), { steps, rounds }, 'an upgraded group')
})
