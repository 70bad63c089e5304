import t from 'tap'
import { nearestFirst, type Port, type RailSubset, railsBetween } from '../../../mesh/bulk/transports/rdma/rails.ts'

const ports = (...addresses: string[]): Port[] => addresses.map(address => [address])
const rails = (from: Port[], to: Port[], share: RailSubset = 'all', draw = 0) =>
  railsBetween(from, to, share, draw).map(r => `${r.from} ${r.to}`)

t.test('only ports on the same network are paired', async t => {
  const own = ports('10.0.1.1/24', '10.0.2.1/24', '192.168.0.1/24')
  t.same(rails(own, ports('10.0.2.7/24', '10.0.1.7/24', '192.168.1.7/24')), ['10.0.1.1 10.0.1.7', '10.0.2.1 10.0.2.7'])
  t.same(rails(ports('fd00:2::1/64'), ports('fd00:1::7', 'fd00:2::7', '10.0.0.1')), ['fd00:2::1 fd00:2::7'])
  t.same(
    rails(ports('10.0.0.1/16', '10.0.0.2/16'), ports('10.0.0.3', '10.0.0.4')),
    ['10.0.0.1 10.0.0.3', '10.0.0.2 10.0.0.4'],
    'one for all'
  )
})

t.test('a port with two addresses is one rail', async t => {
  t.same(rails([['10.0.0.1/24', 'fd00::1/64']], [['10.0.0.2/24', 'fd00::2/64']]), ['10.0.0.1 10.0.0.2'])
})

t.test('on a routed fabric, the nearest addresses of the same family are paired', async t => {
  t.same(rails(ports('10.1.0.1/31', '10.2.0.1/31'), ports('10.2.0.9/31', '10.1.0.9/31')), ['10.1.0.1 10.1.0.9', '10.2.0.1 10.2.0.9'])
  t.same(rails(ports('::1'), ports('10.0.1.7')), [])
  t.same(rails(ports('10.0.0.1'), []), [])
})

t.test('the two halves cover all rails, and each rail is the first for equally many channels', async t => {
  const [from, to] = [1, 7].map(host => ports(...[1, 2, 3].map(net => `10.0.${net}.${host}/24`))) as [Port[], Port[]]
  t.same([...rails(from, to, 'even', 1), ...rails(from, to, 'odd', 2)].sort(), rails(from, to))
  for (const draw of [0, 1, 2]) {
    const fewer = to.slice(0, 2)
    t.same([...rails(from, fewer, 'even'), ...rails(from, fewer, 'odd', draw)], rails(from, fewer), 'where one side has more ports too')
  }
  const firsts = (own: Port[]) => new Set([0, 1, 2].map(draw => rails(own, to, 'all', draw)[0]))
  t.equal(firsts(from).size, 3)
  t.equal(firsts(ports('10.0.0.1/16')).size, 3, 'from a single port too')
})

t.test('channels spread over the rails that are near the GPUs', async t => {
  const [own, theirs] = [1, 2].map(host => ports(...[0, 1, 2, 3].map(network => `10.0.${network}.${host}/24`)))
  const chosen = (near: Port[]) => {
    const firsts = [0, 1, 2, 3].map(draw => nearestFirst(railsBetween(own, theirs, 'all', draw), near)[0])
    return [...new Set(firsts.map(({ from }) => from.split('.')[2]))].sort().join('')
  }
  t.equal(chosen([...own.slice(2), ...theirs.slice(2)]), '23')
  t.equal(chosen([...own.slice(0, 2), ...theirs.slice(1, 3)]), '1')
  t.equal(chosen([...own.slice(0, 2), ...theirs.slice(2)]), '0123')
  t.equal(chosen([]), '0123')
})
