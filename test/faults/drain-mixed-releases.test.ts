// The middle of an upgrade from release 0.3.0, which knows neither drains nor time limits.
import t from 'tap'
import { Cluster, spec, until, Watch } from '../processes/cluster.ts'
import { machineOfRelease, releasesUnavailable as skip } from '../upgrade/released-nodes.ts'

t.setTimeout(600_000)

t.test('beside a node of 0.3.0, jobs end and are counted, a time limit holds, and a drain says what it cannot do', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const old = await cluster.join('old', [], machineOfRelease(cluster, '0.3.0'))
  const { client } = await cluster.join('new')
  await cluster.members(2)
  await client.drain(old.peer)
  const { drain } = (await client.status()).members.find(member => member.peer === old.peer)!
  t.match(drain, { waits: { length: 0 }, warnings: [/earlier release, so jobs stay on the node until it stops/] })

  const both = await old.client.submit(spec({ trainers: 2, epochs: 1 }))
  await new Watch(client, both.job).over
  t.match(await old.client.job(both.job), { state: 'done' })
  await until('its device time', async () => (await client.status()).usage?.[0]?.deviceSeconds !== 0)

  const limited = await client.submit(spec({ epochs: 10_000, timeLimit: 5000 }))
  t.match(limited.warnings.join(), /cannot run this job/)
  await new Watch(client, limited.job).over
  t.match(await client.job(limited.job), { state: 'stopped', message: /time limit of 5 s/ })
})
