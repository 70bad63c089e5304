// starts processes
import { execFileSync } from 'node:child_process'
import t, { type Test } from 'tap'
import { placementOrder } from '../../../../actors/placement/placement.ts'
import type { JobStatus } from '../../../../training/index.ts'
import { Network, networkUnavailable } from '../../../hosts/index.ts'
import { BACKGROUND_BATCH_TIME_MS, Cluster, spec, until, Watch } from '../../../processes/cluster.ts'

const options = { skip: networkUnavailable(), timeout: 400_000 }
const LARGE = 'meta length > 1400'

t.setTimeout(1_200_000)

/** Starts a job on three hosts. The victim is the host that runs its coordinator, and the job is watched from another one. */
async function train(t: Test, strategy: string, model = 'mlp?hidden=16') {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  const hosts = ['alpha', 'beta', 'gamma'].map(name => network.addHost(name))
  for (const host of hosts) await cluster.join(host.name, ['--fabric', 'stream'], host)
  await cluster.members(3)
  const { nodes } = cluster
  const { job } = await nodes[0]!.client.submit(spec({ model, data: 'digits?train=1000&test=8', strategy, epochs: 1000, lr: 0.001 }))
  const candidates = nodes.map(({ peer }) => ({ peer, capabilities: undefined }))
  const [coordinator] = placementOrder({ actor: 'job', key: job }, undefined, candidates)
  const index = nodes.findIndex(node => node.peer === coordinator)
  const { client } = nodes[(index + 1) % 3]!
  const watch = new Watch(client, job)
  /** Waits for a status of the job. If it never comes, the job's events are printed. */
  async function status(what: string, test: (job: JobStatus) => boolean): Promise<JobStatus> {
    try {
      return await until(what, async () => (await client.jobs()).find(test))
    } catch (error) {
      for (const event of watch.events) if (event.type !== 'metrics') t.comment(JSON.stringify(event))
      t.comment(JSON.stringify(await client.jobs()))
      throw error
    }
  }
  /** Waits until exactly these nodes train, and until they have made some steps. */
  async function trainsOn(peers: string[], steps = 5): Promise<JobStatus> {
    const matches = (job: JobStatus) => `${job.members.map(m => m.peer).sort()}` === `${peers.toSorted()}` && job.state === 'running'
    const { step } = await status(`a group of ${peers.length}`, matches)
    return await status(`${steps} steps`, job => matches(job) && job.step >= step + steps && job.samplesPerSecond! > 0)
  }
  const all = nodes.map(node => node.peer)
  const evictions = () => watch.events.flatMap(e => (e.type === 'log' && e.message.startsWith('evicted ') ? [e.message] : []))
  await trainsOn(all)
  const nodePorts = (await client.status()).members.map(member => /\/tcp\/(\d+)/.exec(member.addresses[0]!)![1])
  const healthy = all.filter(peer => peer !== coordinator)
  return { network, victim: hosts[index]!, all, healthy, nodePorts, watch, status, trainsOn, evictions }
}

for (const strategy of ['allreduce', 'gossip']) {
  t.test(`${strategy}: a host that drops large packets is named and evicted, and returns when it is healthy`, options, async t => {
    const { network, victim, all, healthy, nodePorts, watch, status, trainsOn, evictions } = await train(t, strategy)
    const named = `evicted ${victim.name} (${victim.address}): `

    // Only the trainers' connections are affected at first, so the transfers' own deadlines have to find the fault.
    network.drop(victim, `${LARGE} tcp sport != { ${nodePorts} } tcp dport != { ${nodePorts} }`)
    if (strategy === 'allreduce') {
      const stalled = await status('the stall to be reported', job => job.message?.startsWith('stalled after step') === true)
      t.equal(stalled.samplesPerSecond, 0)
    }
    t.match(await until('the eviction', () => evictions()[0]), `${named}it cannot exchange gradients with the other hosts`)
    await trainsOn(healthy)
    const generations = watch.generations().length
    await trainsOn(healthy, 70)
    t.equal(watch.generations().length, generations, 'the broken host is not taken back')
    network.heal(victim)
    await trainsOn(all)

    network.drop(victim, LARGE)
    await status('the second eviction', () => evictions().some(message => message.includes('it drops large packets')))
    await trainsOn(healthy)
    network.heal(victim)
    await trainsOn(all)
    t.same(
      evictions().filter(message => !message.startsWith(named)),
      [],
      'no healthy host is named'
    )
  })
}

t.test('a link so slow that a step outlasts the deadline is not evicted', options, async t => {
  const { victim, watch, status, evictions } = await train(t, 'allreduce', 'lenet')
  const before = await status('the job', () => true)
  // Each rank sends 2.3 MB per step, which takes 15 s at this rate.
  const limit = ['tbf', 'rate', '1200kbit', 'burst', '8kb', 'latency', '50ms']
  execFileSync('tc', ['-n', victim.namespace, 'qdisc', 'add', 'dev', 'eth0', 'root', ...limit])
  const { step } = await status('the job to slow down', job => job.samplesPerSecond === 0)
  const after = await status('two more steps', job => job.step >= step + 2)
  t.same([after.generation, after.members.length, evictions()], [before.generation, 3, []])
  t.notOk(watch.events.some(e => e.type === 'state' && e.message?.startsWith('stalled')))
})
