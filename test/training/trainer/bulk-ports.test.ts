import t from 'tap'
import { InUseError } from '../../../common/index.ts'
import { dividePorts, onFreePort, portWarnings, withIpv4Fallback } from '../../../training/platform/bulk-ports.ts'

t.test('data connections never take the last port that a trainer needs', t => {
  t.same(dividePorts([7000, 7007], 4), { endpoints: [7000, 7007], lanes: [7004, 7007], files: [7008, 7007] })
  t.same(portWarnings(dividePorts([7000, 7007], 4), 4), [])
  t.same(dividePorts([7000, 7000], 1).lanes, [7001, 7000], 'none is left for data connections')
  t.match(portWarnings(dividePorts([7000, 7000], 1), 1), [/1 trainers use 2 ports, --bulk-ports has 1/])
  t.throws(() => dividePorts([7000, 7002], 4), { name: 'InvalidParametersError', message: /3 of the 4 trainers.*give 4 ports/ })
  t.end()
})

t.test('ports in use are skipped, but other errors are thrown', async t => {
  const tried: string[] = []
  const listen = (free: string) => async (addresses: string[]) => {
    tried.push(...addresses)
    if (!addresses.includes(free)) throw new InUseError('taken')
    return free
  }
  const addresses = ['/ip4/10.0.0.1/tcp/0', '/ip6/::1/tcp/0']
  t.equal(await onFreePort(addresses, [5000, 5003], listen('/ip4/10.0.0.1/tcp/5001')), '/ip4/10.0.0.1/tcp/5001')
  t.same(tried, ['/ip4/10.0.0.1/tcp/5000', '/ip6/::1/tcp/5000', '/ip4/10.0.0.1/tcp/5001', '/ip6/::1/tcp/5001'])
  await t.rejects(onFreePort(addresses, [5000, 5003], listen('')), { name: 'InUseError', message: /--bulk-ports 5000-5003/ })
  const broken = async () => {
    throw new Error('no such interface')
  }
  await t.rejects(onFreePort(addresses, [5000, 5003], broken), /no such interface/)
})

t.test('a vanished IPv6 address does not prevent a trainer from listening', async t => {
  const [four, six] = ['/ip4/10.0.0.1/tcp/0', '/ip6/2001:db8::1/tcp/0']
  const listen = async (addresses: string[]) => {
    if (addresses.includes(six)) throw new Error('EADDRNOTAVAIL')
    return addresses
  }
  t.same(await withIpv4Fallback([four, six], listen), [four])
  await t.rejects(withIpv4Fallback([six], listen), /EADDRNOTAVAIL/)
})
