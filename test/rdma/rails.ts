/** Tests a channel over two ports in the virtual machine, where inside.ts has created the second device. */
import { execFileSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import t from 'tap'
import { boarded, exchange, far, open, until } from './near.ts'

/** These are for rxe1 and rxe0. The one that fails is tried first afterwards. */
const ports = [['10.78.0.1/24'], ['10.77.0.1/24']]
const SIZE = 4_000_000
/** The minimum number of packets for SIZE bytes in each direction. */
const PACKETS = (2 * SIZE) / 4096

/** Returns the packets that the kernel counts on each port during `work`. */
async function counted(work: () => Promise<void>): Promise<number[]> {
  const read = () =>
    ['rxe1', 'rxe0'].map(name => Number(readFileSync(`/sys/class/infiniband/${name}/ports/1/hw_counters/sent_pkts`, 'utf8')))
  const before = read()
  await work()
  return read().map((packets, i) => packets - before[i]!)
}

/** The packets for SIZE bytes in each direction over one port. There are twice as many if UCX writes in small pieces. */
let alone = 0

t.test('if one side has only one port, the other uses only that network', async t => {
  const pair = await open(t, { ports }, { ports: ports.slice(1) })
  await boarded(pair)
  const [idle, used] = await counted(() => exchange(t, pair, 'one', SIZE))
  t.ok(idle! < 0.01 * PACKETS && used! >= PACKETS, `${idle} and ${used} packets`)
  alone = used!
})

t.test('a transfer is split evenly over both ports', async t => {
  const pair = await open(t, { ports }, { ports })
  await boarded(pair)
  await Promise.all([0, 1, 4096, 262_045].map(size => exchange(t, pair, `${size}`, size)))
  for (const packets of await counted(() => exchange(t, pair, 'striped', SIZE))) {
    t.ok(packets > 0.4 * alone && packets < 0.7 * alone, `${packets} packets, where one port alone takes ${alone}`)
  }
  await pair.channel.close()
  await until(async () => pair.near.way.held === 0 && (await far('status')).held === 0, 'endpoints and registrations are given back')
})

t.test('a wrong key on the second rail is refused', async t => {
  const lying = { ports, lie: 'first half' } as const
  const pair = await open(t, lying, lying)
  await until(async () => /reject/i.test([...pair.near.fails, ...(await far('status')).fails].join()), 'refusing')
  await exchange(t, pair, 'after', 300_000)
})

t.test('if a port fails in mid-transfer, nothing is lost and the channel recovers over the other', async t => {
  const pair = await open(t, { ports }, { ports })
  await boarded(pair)
  const work = exchange(t, pair, 'cut', 3 * SIZE)
  await until(() => pair.channel.statistics.bytesReceived > SIZE / 4, 'the first bytes')
  execFileSync('ip', ['address', 'delete', ports[0]![0]!, 'dev', 'dummy1'])
  await work
  // The first transfer may have finished before the address was removed.
  await exchange(t, pair, 'behind the cut', 300_000)
  const back = async () => pair.near.fails.length > 0 && pair.channel.kind === 'rdma' && (await far('status')).kind === 'rdma'
  await until(back, 'RDMA again')
  t.comment(pair.near.fails.join('; '))
  const [gone, left] = await counted(() => exchange(t, pair, 'after', SIZE))
  t.ok(gone! < 0.01 * PACKETS && left! >= PACKETS, `${gone} and ${left} packets`)
})
