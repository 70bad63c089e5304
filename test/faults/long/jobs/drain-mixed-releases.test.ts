// The middle of an upgrade from release 0.8.0.
import t from 'tap'
import { Cluster, spec, until, Watch } from '../../../processes/cluster.ts'
import { machineOfRelease, releasesUnavailable as skip } from '../../../upgrade/released-nodes.ts'

t.setTimeout(600_000)

t.test('beside a node of 0.8.0, jobs end and are counted, a time limit holds, and a drain keeps jobs away', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const old = await cluster.join('old', [], machineOfRelease(cluster, '0.8.0'))
  const { client } = await cluster.join('new')
  await cluster.members(2)

  const both = await old.client.submit(spec({ trainers: 2, epochs: 1 }))
  await new Watch(client, both.job).over
  t.match(await old.client.job(both.job), { state: 'done' })
  await until('its device time', async () => (await client.status()).usage?.[0]?.deviceSeconds !== 0)

  await client.drain(old.peer)
  const limited = await client.submit(spec({ trainers: 'all', epochs: 10_000, timeLimit: 5000 }))
  t.notMatch(limited.warnings.join(), /cannot run this job/)
  const watch = new Watch(client, limited.job)
  await watch.over
  t.same(new Set(watch.generations()), new Set([1]))
  t.match(await client.job(limited.job), { state: 'stopped', message: /time limit of 5 s/ })
})
