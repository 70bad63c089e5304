// starts processes
import t from 'tap'
import { networkUnavailable } from '../../../hosts/index.ts'
import { until, Watch } from '../../../processes/cluster.ts'
import { counter, Hosts, jobReaches, longJob, terminate, trainsOn } from '../../departures.ts'

const skip = networkUnavailable()

t.test('jobs and actors outlive every node that they started on, if the nodes stop in order', { skip }, async t => {
  const hosts = await Hosts.create(t)
  const a = await hosts.start('a')
  const b = await hosts.start('b')
  await hosts.cluster.members(2)
  await hosts.deployCounter(a)
  t.equal(await counter(a, 'x', 'add'), 1)
  const { job } = await a.client.submit(longJob())
  const queued = (await a.client.submit(longJob({ after: [{ job, exit: 'any' }] }))).job
  const first = await trainsOn([a, b], job)

  const watch = new Watch(b.client, job)
  const log = await terminate(a)
  t.match(log, `job ${job} continues with the trainers of other nodes`)
  t.notMatch(log, /did not hand over|still have a voter/)
  const alone = await trainsOn([b], job)
  t.ok(alone.step > first.step, 'the other node continues where the two were')
  t.notOk(
    watch.events.find(e => e.type === 'paused'),
    'the job never pauses'
  )
  t.equal(await counter(b, 'x', 'add'), 2, 'an actor keeps its state')
  t.equal(await counter(b, 'new', 'add'), 1, 'a new actor finds a quorum')

  const c = await hosts.start('c')
  const replaced = await trainsOn([b, c], job)
  t.notMatch(await terminate(b), /did not hand over|still have a voter/)
  t.ok((await trainsOn([c], job)).step > replaced.step, 'the replacement continues without any of the first nodes')
  t.equal(await counter(c, 'x', 'add'), 3)

  t.match(await c.client.job(queued), { state: 'waiting', step: 0 }, 'a change of voters does not start a queued job')
  await c.client.stop(job)
  await trainsOn([c], queued)
})

t.test('a job moves to another node when the node of its only trainer stops', { skip }, async t => {
  const hosts = await Hosts.create(t)
  const a = await hosts.start('a')
  const { job } = await a.client.submit(longJob({ trainers: 1 }))
  const { step } = await trainsOn([a], job)
  const b = await hosts.start('b')
  await hosts.cluster.members(2)
  const saved = Number(/is saved at step (\d+), also on another node/.exec(await terminate(a))?.[1])
  t.ok(saved >= step, `it was saved at step ${saved}`)
  const watch = new Watch(b.client, job)
  t.match(await watch.event('a step', e => e.type === 'metrics'), { type: 'metrics' })
  t.same(
    watch.events.filter(e => e.type === 'metrics' && e.step <= saved),
    [],
    'no step is trained again'
  )
})

t.test('nodes that stopped one after another wait for the last one, and then resume with nothing lost', { skip }, async t => {
  const hosts = await Hosts.create(t)
  const nodes = [await hosts.start('a'), await hosts.start('b'), await hosts.start('c')]
  const last = nodes[2]!
  await hosts.cluster.members(3)
  await hosts.deployCounter(last)
  t.equal(await counter(last, 'x', 'add'), 1)
  const { job } = await last.client.submit(longJob())
  await trainsOn(nodes, job)
  for (const node of nodes.slice(0, 2)) await terminate(node)
  await trainsOn([last], job)
  t.equal(await counter(last, 'x', 'add'), 2)
  t.equal(await counter(last, 'late', 'add'), 1)
  const saved = Number(/is saved at step (\d+) and resumes when this node is started again/.exec(await terminate(last))?.[1])

  // These two are a majority of the mesh, but their state is outdated.
  const [a, b] = await Promise.all([hosts.start('a'), hosts.start('b')])
  await hosts.cluster.members(2)
  await jobReaches(a, job, 'the job to wait for the last node', status => status.state === 'paused')
  await Promise.all(['x', 'late'].map(key => t.rejects(counter(b, key, 'add'), { name: 'NoQuorumError' })))

  const c = await hosts.start('c')
  const { step } = await trainsOn([a, b, c], job)
  t.ok(step >= saved, `it resumed from step ${saved} and is at step ${step}`)
  t.same([await counter(a, 'x', 'get'), await counter(a, 'late', 'get')], [2, 1])
})

t.test('nodes that stop at the same time keep their votes and resume together', { skip }, async t => {
  const hosts = await Hosts.create(t)
  const nodes = [await hosts.start('a'), await hosts.start('b')]
  await hosts.cluster.members(2)
  await hosts.deployCounter(nodes[0]!)
  t.equal(await counter(nodes[0]!, 'x', 'add'), 1)
  const { job } = await nodes[0]!.client.submit(longJob())
  const before = await trainsOn(nodes, job)
  const logs = (await Promise.all(nodes.map(terminate))).join('')
  t.match(logs, /is saved at step \d+ and resumes when/)
  const again = [await hosts.start('b'), await hosts.start('a')]
  t.ok((await trainsOn(again, job)).step > before.step)
  t.equal(await until('the counter', () => counter(again[0]!, 'x', 'get')), 1)
})

t.test('a gossip job does not resume from an old checkpoint on the node that stopped first', { skip }, async t => {
  const hosts = await Hosts.create(t)
  const [a, b] = [await hosts.start('a'), await hosts.start('b')]
  await hosts.cluster.members(2)
  const { job } = await a.client.submit(longJob({ strategy: 'gossip' }))
  await trainsOn([a, b], job)
  await terminate(a)
  await trainsOn([b], job)
  const saved = Number(/is saved at step (\d+)/.exec(await terminate(b))?.[1])
  const first = await hosts.start('a')
  await new Watch(first.client, job).event('the reason to wait', e => e.type === 'log' && /it last ran on .*mesh recover/.test(e.message))
  const { step } = await trainsOn([first, await hosts.start('b')], job)
  t.ok(step >= saved, `it resumed from step ${saved} and is at step ${step}`)
})
