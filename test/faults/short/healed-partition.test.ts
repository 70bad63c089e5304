// starts processes
import t from 'tap'
import { createView, observe } from '../../../library/job-view.ts'
import type { JobEvent } from '../../../node/service-types.ts'
import { Network, networkUnavailable } from '../../hosts/index.ts'
import { BACKGROUND_BATCH_TIME_MS, Cluster, spec, until, Watch } from '../../processes/cluster.ts'

/** Returns the state that `mesh train` shows after these events. */
function shownState(events: JobEvent[]): string {
  const view = createView({ job: '', epochs: 1000, epochSize: 0 })
  for (const event of events) observe(view, event)
  return view.state
}

t.setTimeout(400_000)

t.test('after a partition heals, every node shows the job as running', { skip: networkUnavailable() ?? false }, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  const hosts = ['a', 'b', 'c'].map(name => network.addHost(name))
  await cluster.join('a', [], hosts[0])
  await Promise.all(hosts.slice(1).map(host => cluster.join(host.name, [], host)))
  await cluster.members(3)
  const [a, , c] = cluster.nodes
  const { job } = await a!.client.submit(spec({ model: 'mlp?hidden=8', data: 'digits?train=400&test=8', epochs: 100_000 }))
  const [majority, minority] = [new Watch(a!.client, job), new Watch(c!.client, job)]
  await minority.event('steps', e => e.type === 'metrics' && e.step >= 10)

  network.drop(hosts[2]!)
  await minority.event('the smaller side to pause', e => e.type === 'paused')
  await until('the larger side to continue', () => majority.generations().includes(2))
  network.heal(hosts[2]!)

  await majority.event('the pause to reach the larger side', e => e.type === 'paused')
  await until('all three to train again', () => majority.generations().at(-1) === 3)
  const step = majority.step() + 40
  for (const [name, watch] of Object.entries({ majority, minority })) {
    await until(`later steps on the ${name} side`, () => watch.step() >= step)
    t.equal(shownState(watch.events), 'running', `on the ${name} side`)
  }
  const history = await Array.fromAsync(c!.client.follow(job, { live: false }))
  t.equal(shownState(history), 'running', 'in the history')
  const epochs = history.flatMap(e => (e.type === 'epoch' ? [e.epoch] : []))
  t.equal(new Set(epochs).size, epochs.length, 'no epoch is repeated')
})
