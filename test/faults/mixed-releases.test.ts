// starts processes
// Runs nodes of different releases in one mesh, as during a rolling upgrade.
import { join } from 'node:path'
import t from 'tap'
import { Cluster, spec, trainersOf, until, Watch } from '../processes/cluster.ts'
import { firstRelease, firstReleaseUnavailable, futureRelease } from '../upgrade/releases.ts'

// Release 0.1.0 does not turn off ONNX Runtime's telemetry by itself.
const withLauncher = (launcher: string) => ({ address: '127.0.0.1', enter: [], launcher, env: { ORT_DISABLE_TELEMETRY: '1' } })
const small = { model: 'mlp?hidden=4', data: 'digits?train=400&test=50' }
const skip = firstReleaseUnavailable()

t.test('a job with a new field runs on the nodes that know the field, or is refused with the reason', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const old = await cluster.join('old', [], withLauncher(firstRelease(join(cluster.folder, '0.1.0'))))
  const current = await cluster.join('current')
  const future = await cluster.join('future', [], withLauncher(futureRelease(join(cluster.folder, '9.0.0'))))
  await cluster.members(3)
  const { members, version } = await current.client.status()
  t.same(members.map(member => member.release).sort(), ['0.1.0', version, '9.0.0'])

  await t.rejects(future.client.submit({ ...spec({ ...small, trainers: 2 }), future: 1 }), {
    exitCode: 2,
    message: /release 0\.1\.0.*cannot run this job, which needs field:future.*upgrade those nodes to 9\.0\.0/
  })

  // The job id decides which node would coordinate the job, so several jobs cover the older nodes too.
  for (let i = 0; i < 4; i++) {
    const { job, warnings } = await future.client.submit({ ...spec({ ...small, epochs: 1 }), future: 1 })
    t.match(warnings.join(), /cannot run this job/)
    const watch = new Watch(future.client, job)
    await watch.event('the end of the job', event => event.type === 'state' && event.state === 'done')
    t.same(watch.generations(), [1])
    await t.rejects(current.client.job(job), { message: /needs field:future, which this node's release .* does not support/ })
  }

  const { job } = await future.client.submit(spec({ ...small, trainers: 3, epochs: 100_000 }))
  await until('a job without the field to train on all nodes', async () => trainersOf(await old.client.status(), job).length === 3)
})

t.test('trainers of release 0.1.0 and of this release train together', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const old = await cluster.join('old', [], withLauncher(firstRelease(join(cluster.folder, '0.1.0'))))
  const current = await cluster.join('current')
  await cluster.members(2)
  for (const strategy of ['allreduce', 'local-sgd', 'gossip']) {
    for (const { client, name } of [old, current]) {
      const { job } = await client.submit(spec({ ...small, strategy, trainers: 2 }))
      const watch = new Watch(current.client, job)
      await watch.event('the end of the job', event => event.type === 'state' && ['done', 'failed'].includes(event.state))
      await watch.over
      t.match(await client.job(job), { state: 'done', samples: 800 }, `${strategy}, submitted to the ${name} node`)
      t.equal(watch.generations()[0], 2)
    }
  }
})
