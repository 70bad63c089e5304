// starts processes
import { join } from 'node:path'
import t from 'tap'
import type { JobStatus } from '../../../../training/index.ts'
import { type Host, Network, networkUnavailable } from '../../../hosts/index.ts'
import { BACKGROUND_BATCH_TIME_MS, Cluster, type ClusterNode, ended, spec, until, Watch } from '../../../processes/cluster.ts'

t.setTimeout(800_000)

const deaths = { allreduce: 'is killed', gossip: 'loses power' }

for (const [strategy, death] of Object.entries(deaths)) {
  const title = `${strategy}: two hosts behind NAT train with two public ones, also after their relay ${death}`
  t.test(title, { skip: networkUnavailable(), timeout: 400_000 }, async t => {
    const network = new Network(t, { sharedDisk: true })
    const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
    const publicHosts = [network.addHost('east'), network.addHost('west')]
    // Random ports defeat hole punching, so the two homes depend on a relay.
    const homeHosts = [
      network.addHome('ann', '192.168.1', { randomPorts: true }),
      network.addHome('bob', '192.168.2', { randomPorts: true })
    ]
    const start = (host: Host) => cluster.join(host.name, ['--fabric', 'stream', '--no-mdns'], host)
    const first = await start(publicHosts[0]!)
    const [second, ann, bob] = (await Promise.all([publicHosts[1]!, ...homeHosts].map(start))) as [ClusterNode, ClusterNode, ClusterNode]
    await cluster.members(4)
    const relayToBob = async () => (await ann.client.status()).members.find(member => member.peer === bob.peer)?.relay
    await until('a relayed link', relayToBob)

    const { job } = await ann.client.submit(spec({ data: 'digits?train=1000&test=8', strategy, epochs: 1000, lr: 0.001 }))
    const watch = new Watch(ann.client, job)
    /** Waits until exactly these nodes train, and until only the channel between the two homes is relayed. */
    async function trainsOn(nodes: ClusterNode[]): Promise<void> {
      const peers = nodes.map(node => node.peer).sort()
      const matches = (job: JobStatus) => `${job.members.map(m => m.peer).sort()}` === `${peers}` && job.state === 'running'
      try {
        await until(`a group of ${nodes.length}`, async () => (await ann.client.jobs()).some(matches))
        for (const node of nodes) {
          const relay = node === ann || node === bob ? 1 : 0
          const stepWithAllChannels = async () => {
            const { step, channels = {} } = (await node.client.status()).trainers[0] ?? {}
            return channels['stream'] === nodes.length - 1 - relay && (channels['relay'] ?? 0) === relay ? step : undefined
          }
          const step = await until(`the channels of ${node.name}`, stepWithAllChannels)
          await until(`${node.name} to train`, async () => ((await stepWithAllChannels()) ?? 0) >= step + 3)
        }
      } catch (error) {
        for (const event of watch.events) if (event.type !== 'metrics') t.comment(JSON.stringify(event))
        for (const node of nodes) t.comment(node.output(), JSON.stringify((await node.client.status()).trainers))
        throw error
      }
    }
    await trainsOn([first, second, ann, bob])

    const { members } = await ann.client.status()
    const names = (test: (member: (typeof members)[number]) => unknown) => members.flatMap(m => (test(m) ? [m.hostname] : [])).sort()
    t.same([names(m => m.behindNat), names(m => m.relay)], [['ann', 'bob'], ['bob']], 'the links to public hosts are direct')
    const status = cluster.command(['status', '--node', join(cluster.folder, 'ann')])
    await ended(status.child)
    t.match(status.output(), /relayed links of this node: bob \(192\.168\.2\.2\) through (east|west) /)

    // The trainers prefer the same relay as their nodes.
    const relay = await until('a relayed link', relayToBob)
    const [victim, survivor] = relay === first.peer ? [first, second] : [second, first]
    if (death === 'loses power') network.drop(publicHosts[victim === first ? 0 : 1]!)
    await victim.kill()
    await until('the link to move to the other relay', async () => (await relayToBob()) === survivor.peer)
    await trainsOn([survivor, ann, bob])
    t.notOk(watch.events.some(event => event.type === 'log' && event.message.startsWith('evicted ')))
  })
}
