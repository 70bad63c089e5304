// starts processes
// Measures a mesh whose links are slow, firewalled or drop large packets, and chooses a strategy for it.
import { execFileSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { type Host, Network, networkUnavailable } from '../../../hosts/index.ts'
import { Cluster, ended, jsonLines } from '../../../processes/cluster.ts'

const MBPS = 20

function on(host: Host, command: string): void {
  execFileSync('ip', ['netns', 'exec', host.namespace, ...command.split(' ')], { stdio: ['ignore', 'ignore', 'pipe'] })
}

t.test('a mesh with a slow link', { skip: networkUnavailable(), timeout: 300_000 }, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t)
  const [near, far] = [network.addHost('near'), network.addHost('far')]
  on(far, `tc qdisc add dev eth0 root tbf rate ${MBPS}mbit burst 32kb latency 100ms`)
  on(far, 'ip link set dev eth0 mtu 1400')
  const first = await cluster.join('near', [], near)
  const second = await cluster.join('far', ['--bulk-ports', '5000-5003'], far)
  await cluster.members(2)
  const mesh = async (command: string) => {
    const { child, output } = cluster.command([...command.split(' '), '--json', '--node', join(cluster.folder, 'near')], {}, near.enter)
    await ended(child)
    const records = jsonLines(output())
    return { code: child.exitCode, output: output(), all: (type: string) => records.filter(record => record.type === type) }
  }

  await t.test('mesh doctor --mesh measures each direction', async t => {
    const { code, output, all } = await mesh('doctor --mesh')
    t.equal(code, 0, output)
    const [slow, fast] = [second, first].map(({ peer }) => all('link').find(link => link.from === peer))
    for (const link of [slow, fast]) {
      t.has(link, { relayed: false, nodePort: { state: 'open' }, mtu: 1400, dropsLargePackets: false, measuredOver: 'tcp' })
      t.ok(link.roundTripMs > 0)
      t.ok(Math.abs(link.clockOffsetMs) < 2000, 'the clocks agree')
    }
    // The bounds are wide, because a busy machine delays the shaper and the receiver.
    t.ok(slow.mbps > MBPS / 10 && slow.mbps < 2 * MBPS, `${slow.mbps} Mbit/s is near the shaped rate`)
    t.same(
      fast.gradientPorts,
      [5000, 5001, 5003].map(port => ({ port, state: 'open' }))
    )
    t.has(all('check'), [{ standing: 'ok' }])
  })

  await t.test('--strategy auto avoids the slow link, keeps a given codec, and records its choice for resuming', async t => {
    const out = join(cluster.folder, 'run')
    const job = '--model mlp?hidden=256 --data digits?train=400&test=50 --batch 8 --lr 0.002'
    const { code, output, all } = await mesh(`train ${job} --strategy auto --codec int8 --steps 4 --out ${out}`)
    t.equal(code, 0, output)
    const chosen = { strategy: 'local-sgd', strategyOptions: { h: 2, codec: 'int8' } }
    t.has(all('strategy'), [{ strategy: chosen.strategy, options: chosen.strategyOptions }])
    t.match(all('strategy')[0].reasons.join('\n'), /from far .* carries .*Mbit\/s.*\n.*on the 2 trainers\n.*trainable parameters/)
    t.has((await first.client.job(all('submitted')[0].job)).spec, chosen)
    t.has(JSON.parse(readFileSync(join(out, 'config.json'), 'utf8')).spec, chosen)
  })

  await t.test('mesh simulate --from-mesh tells where more nodes would help', async t => {
    const { code, output, all } = await mesh('simulate --from-mesh --model lenet --trainers 1,4 --strategy allreduce,local-sgd:h=512')
    t.equal(code, 0, output)
    t.has(all('answer'), [
      { strategy: 'allreduce', helps: false, nodes: 2, moreNodes: 4 },
      { strategy: 'local-sgd:h=512', helps: true }
    ])
  })

  await t.test('mesh doctor --mesh names a blocked port and the MTU of a black hole', async t => {
    // Only the gradient ports drop large packets. Otherwise the host would be evicted before it could be tested.
    network.drop(far, 'tcp dport 5000 meta length > 1300')
    network.drop(far, 'tcp dport 5003')
    const { code, output, all } = await mesh('doctor --mesh')
    network.heal(far)
    t.equal(code, 1, output)
    t.match(all('check'), [
      { check: 'gradient ports', standing: 'lacks', message: /^near .* port 5003 .* far /, mend: /TCP ports 5000-5003 .* on far/ },
      { check: 'mtu', standing: 'broken', mend: /mtu 1280 on far/ }
    ])
  })
})
