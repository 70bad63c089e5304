// starts processes
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Cluster, ended, spec } from '../../../processes/cluster.ts'
import { SplitJob } from '../../parts.ts'

t.setTimeout(600_000)

const ENGINE = ['--engine-module', fileURLToPath(new URL('../../../training/trainer/split-engine.ts', import.meta.url))]
const SAMPLES = 400

t.test('a pipeline outlives the nodes of its stages, with another replica or from its checkpoint', async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const start = (name: string, devices: number) =>
    cluster.join(name, [...ENGINE, '--cpus', String(devices)], { address: '127.0.0.1', enter: [], env: { SPLIT_ENGINE_STEP_MS: '100' } })
  const a = await start('a', 1)
  const [b, c] = [await start('b', 1), await start('c', 2)]
  await cluster.members(3)
  const settings = { engine: 'split', model: 'linear', data: `digits?train=${SAMPLES}&test=8`, epochs: 1000, logEvery: 1 }
  await t.rejects(a.client.submit(spec({ ...settings, shard: 3 })), /each replica needs 3 devices of one node.*use --pipeline/)

  const job = new SplitJob([a, b, c], (await a.client.submit(spec({ ...settings, pipeline: 2, checkpointEvery: 25 }))).job)
  await job.trains(4)
  const { members } = await a.client.job(job.job)
  t.same(members.map(m => `${m.replica}/${m.part}`).sort(), ['0/0', '0/1', '1/0', '1/1'])
  t.same(members.flatMap(m => (m.peer === c.peer ? m.part : [])).sort(), [0, 1], 'no node has both holders of a part')
  const status = cluster.command(['status', '--node', `${cluster.folder}/c`], { COLUMNS: '200' })
  await ended(status.child)
  t.match(status.output(), /PART[\s\S]*stage 2\/2 of replica [12]/)

  await job.killNode(c)
  await job.trains(2)
  t.same(job.losses(), [], 'the other two nodes form a replica')

  await job.passesCheckpoint()
  await job.kill([0, 1])
  await job.trains(2)
  t.ok(
    job.losses().every(({ step }) => step > 0 && step % 25 === 0),
    'without another holder, the job returns to a checkpoint'
  )
  await job.event('an epoch', e => e.type === 'epoch')
  t.same(new Set([...job.epochs().values()].map(count => `${count.committed}+${count.duplicated}`)), new Set([`${SAMPLES}+0`]))
})
