// starts processes
// Trains between homes behind NAT, and reads from the kernel's counters which way the gradients take.
import t, { type Test } from 'tap'
import { scaledByLoad } from '../../../../mesh/index.ts'
import { type Host, Network, networkUnavailable } from '../../../hosts/index.ts'
import { Cluster, type ClusterNode, spec, until, Watch } from '../../../processes/cluster.ts'

t.setTimeout(900_000)
const options = { skip: networkUnavailable(), timeout: 300_000 }

const HIDDEN = 1024
/** The float32 weights of the first layer, which are nearly all of the model. */
const GRADIENT_BYTES = 28 * 28 * HIDDEN * 4

/** Starts a node that only relays on `relay`, a node on each of `homes`, and a job on all of those. */
async function train(t: Test, cluster: Cluster, relay: Host, homes: Host[], job: Parameters<typeof spec>[0]) {
  await cluster.join(relay.name, ['--no-mdns', '--cpus', '0'], relay)
  const nodes = await Promise.all(homes.map(home => cluster.join(home.name, ['--fabric', 'stream', '--no-mdns'], home)))
  await cluster.members(homes.length)
  const { client } = nodes[0]!
  const submitted = await client.submit(spec({ data: 'digits?train=2000&test=8', epochs: 1000, lr: 0.001, logEvery: 1, ...job }))
  const watch = new Watch(client, submitted.job)
  t.teardown(() => {
    if (!t.passing()) for (const node of cluster.nodes) console.error(node.output())
  })
  return { nodes, watch }
}

/** Returns what a node's status says about its trainer's channels. */
async function channelsOf(node: ClusterNode): Promise<Record<string, number>> {
  return (await node.client.status()).trainers[0]?.channels ?? {}
}

t.test('the relay carries under 1 % of the gradients between two ordinary NATs', options, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t)
  const relay = network.addHost('east')
  const homes = [network.addHome('ann', '192.168.1'), network.addHome('bob', '192.168.2')]
  const { nodes, watch } = await train(t, cluster, relay, homes, { model: `mlp?hidden=${HIDDEN}`, strategy: 'allreduce' })
  const steps = 60
  await until(`${steps} steps`, () => watch.step() >= steps, 200_000)

  // In each step, each of two ranks sends as many bytes as the gradient has. The relay's count is everything since its start.
  const gradients = 2 * steps * GRADIENT_BYTES
  const { received, sent } = relay.traffic()
  t.comment(`the relay has received ${received} and sent ${sent} bytes during ${gradients} bytes of gradients`)
  t.ok(Math.max(received, sent) < 0.01 * gradients, 'the relay has forwarded under 1 %')
  for (const home of homes) t.ok(home.traffic().sent > gradients / 2, `${home.name} has sent its gradients`)
  for (const node of nodes) {
    t.same(await channelsOf(node), { stream: 1 })
    t.match(node.output(), /the channel to trainer .* is direct, by hole punching/)
    // A punched hole has room for one connection, so the trainer tries no other, and says which sum it uses.
    const fallback = /allreduce runs over channels.*/
    t.match(node.output(), fallback)
    t.notMatch(node.output().replace(fallback, ''), /runs through a relay|data connection/)
  }
  t.same(watch.generations(), [2])
})

t.test('a job between NATs with random ports falls back to the relay within seconds', options, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t)
  const relay = network.addHost('east')
  const homes = [network.addHome('ann', '192.168.1', { randomPorts: true }), network.addHome('bob', '192.168.2', { randomPorts: true })]
  const { nodes, watch } = await train(t, cluster, relay, homes, { model: `mlp?hidden=${HIDDEN}`, strategy: 'allreduce' })
  await watch.event('the first generation', event => event.type === 'generation')
  const formed = performance.now()
  await until('the first step', () => watch.step() >= 1)
  const waitedMs = Math.round(performance.now() - formed)
  // A dial that hangs ends after 20 s, or later on an overloaded machine.
  t.ok(waitedMs < scaledByLoad(15_000), `the first step has ended after ${waitedMs} ms`)

  const steps = 5
  await until(`${steps} steps`, () => watch.step() >= steps)
  t.ok(relay.traffic().received > 2 * (steps - 1) * GRADIENT_BYTES, 'the counters show the gradients at the relay')
  for (const node of nodes) {
    t.same(await channelsOf(node), { relay: 1 })
    t.match(node.output(), /the channel to trainer .* runs through a relay/)
    t.notMatch(node.output(), /is direct/)
  }
  t.match(nodes.map(node => node.output()).join(), /hole punching to trainer .* failed: no connection got through the NATs/)
  t.same(watch.generations(), [2])
})

t.test('a node introduces three homes although one router refuses connections', options, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t, { batchMs: 100 })
  const relay = network.addHost('east')
  const homes = [
    network.addHome('ann', '192.168.1'),
    network.addHome('bob', '192.168.2', { refuses: true }),
    network.addHome('eve', '192.168.3')
  ]
  const { nodes, watch } = await train(t, cluster, relay, homes, { strategy: 'gossip' })
  const channels = () => Promise.all(nodes.map(channelsOf))
  await until('all channels', async () => (await channels()).every(({ stream = 0, relay = 0 }) => stream + relay === 2))
  const step = watch.step()
  await until('further steps', () => watch.step() >= step + 10)
  t.same(await channels(), [{ stream: 2 }, { stream: 2 }, { stream: 2 }])
})
