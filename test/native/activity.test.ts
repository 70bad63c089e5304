import t from 'tap'
import { readActivity } from '../../native/index.ts'

const stat = ['cpu  9 9 9 9 9 9 9 9 9 9', ...[0, 1, 2, 3].map(core => `cpu${core} ${100 * core} 10 20 5000 700 30 40 0 50 0`)].join('\n')
const dev = `Inter-|   Receive                                                |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed
    lo: 9000 1 0 0 0 0 0 0 9000 1 0 0 0 0 0 0
  eth0:1000 1 0 0 0 0 0 0   200 1 0 0 0 0 0 0
   wg0:  30 1 0 0 0 0 0 0     4 1 0 0 0 0 0 0`

t.test('a machine counts the cores that the process may use, and its network cards', async t => {
  const self = { status: 'Name:\tnode\nCpus_allowed_list:\t0,2-3\n' }
  const root = t.testdir({ proc: { stat, self, net: { dev } }, sys: { class: { net: { eth0: { device: {} }, wg0: {} } } } })
  t.same(readActivity(root), { cpu: { cores: 3, busySeconds: 8 }, network: { receivedBytes: 1000, sentBytes: 200 } })
})

t.test('a container counts its quota and its virtual interfaces', async t => {
  const self = { cgroup: '0::/\n', mountinfo: '1 1 0:1 / /cgroup rw - cgroup2 cgroup2 rw\n' }
  const root = t.testdir({ proc: { stat, self, net: { dev } }, cgroup: { 'cpu.max': '150000 100000', 'cpu.stat': 'usage_usec 2500000\n' } })
  t.same(readActivity(root), { cpu: { cores: 1.5, busySeconds: 2.5 }, network: { receivedBytes: 1030, sentBytes: 204 } })
})

t.test('a system without these files reports nothing', async t => {
  t.strictSame(readActivity(t.testdir()), { cpu: undefined, network: undefined })
})
