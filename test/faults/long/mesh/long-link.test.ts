// starts processes
import { execFileSync, spawnSync } from 'node:child_process'
import { existsSync } from 'node:fs'
import t from 'tap'
import { startRanks } from '../../../../bench/allreduce-run.ts'
import { tcpAllreduceAvailable } from '../../../../native/index.ts'
import { type Host, networkUnavailable, withLink } from '../../../hosts/index.ts'

const canEmulate = existsSync('/dev/net/tun') && spawnSync('cc', ['--version']).status === 0
const skip = networkUnavailable() ?? (!(canEmulate && tcpAllreduceAvailable) && 'this test needs TUN devices, a C compiler and the addon')

/** Counts the TCP connections that these hosts have opened so far, and those that are open now. */
function connections(hosts: Host[]): { opened: number; open: number } {
  const counters = hosts.map(({ enter: [program, ...args] }) => {
    const table = execFileSync(program, [...args, 'grep', '^Tcp:', '/proc/net/snmp'], { encoding: 'utf8' })
    const [names, values] = table.split('\n').map(line => line.split(' '))
    return (name: string) => Number(values[names.indexOf(name)])
  })
  const total = (name: string) => counters.reduce((sum, counter) => sum + counter(name), 0)
  return { opened: total('ActiveOpens'), open: total('CurrEstab') / 2 }
}

t.test('trainers notice a long link, and stripe their channel and their allreduce', { skip }, async t => {
  await withLink({ hosts: 2, delayMs: 50 }, t.testdir(), async hosts => {
    const ranks = await startRanks(2, 'stream', hosts)
    try {
      const before = connections(hosts)
      t.ok(before.open > 4, `the channel has ${before.open} connections, and would have at most 4 without stripes`)
      await ranks.measure(2 ** 21, 1, 0)
      const opened = connections(hosts).opened - before.opened
      t.ok(opened >= 4, `the allreduce opened ${opened} connections, and would open 2 without stripes`)
    } finally {
      await ranks.stop()
    }
  })
})
