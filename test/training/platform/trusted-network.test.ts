import t from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { findTrustedNetwork, logTrustedNetwork } from '../../../training/platform/trusted-network.ts'
import { openBeacon, problemReaching } from '../../../training/trainer/loops/devices/beacon.ts'
import { writeSysfs } from '../../mesh/bulk/sysfs.ts'

const interfaces = {
  lan: [
    { family: 'IPv6', address: 'fd00::7', scopeid: 0 },
    { family: 'IPv4', address: '10.0.0.7' }
  ],
  unconfigured: [{ family: 'IPv6', address: 'fe80::1', scopeid: 3 }]
} as never

t.test('NCCL is kept on the named interface, and uses RDMA only where the operator has named an adapter', async t => {
  const env = { GRADMESH_TRUSTED_ADDRESS: '10.0.0.7', NCCL_SOCKET_IFNAME: '=lan' }
  t.strictSame(findTrustedNetwork('lan', { NCCL_SOCKET_IFNAME: 'wan' }, interfaces), {
    address: '10.0.0.7',
    env: { ...env, NCCL_IB_DISABLE: '1' }
  })
  t.strictSame(findTrustedNetwork('lan', { NCCL_IB_HCA: 'mlx5' }, interfaces).env, { ...env, NCCL_IB_HCA: 'mlx5', NCCL_IB_DISABLE: '0' })
})

t.test('an interface without a usable address is refused with those that have one', async t => {
  for (const name of ['eth9', 'unconfigured', 'constructor', '']) {
    t.throws(() => findTrustedNetwork(name, {}, interfaces), { name: 'InvalidParametersError', message: /choose one of lan$/ })
  }
})

t.test('a beacon is told apart from another machine with its address, and from none', async t => {
  const { beacon, close } = await openBeacon('127.0.0.1')
  t.equal(await problemReaching(beacon, '127.0.0.1'), undefined)
  t.match(await problemReaching({ ...beacon, word: 'another' }, '127.0.0.1'), /is another machine/)
  close()
  t.match(await problemReaching(beacon, '127.0.0.1'), /cannot reach 127.0.0.1 \(ECONNREFUSED\)/)
})

t.test('the log names the ports that NCCL uses, and warns of active ones that it leaves out', async t => {
  const sysfs = writeSysfs(t.testdir())
  const logOf = (name: string, env = {}) => {
    const lines: string[] = []
    const logger = { ...silentLogger, info: (line: string) => lines.push(line), warn: (line: string) => lines.push(`warning: ${line}`) }
    const network = findTrustedNetwork(name, env, { [name]: [{ family: 'IPv4', address: '10.0.0.7' }] } as never, sysfs)
    logTrustedNetwork(network, [{ kind: 'roce', device: 'mlx5_bond_0:1' }], logger, env)
    return lines.join()
  }
  t.equal(logOf('bond0.7'), 'on the trusted network at 10.0.0.7, NCCL uses RDMA over mlx5_bond_0:1')
  t.match(logOf('eno1'), /^warning: .* uses TCP, and not mlx5_bond_0:1; .* NCCL_IB_HCA==mlx5_bond_0:1$/)
  t.match(logOf('eno1', { NCCL_IB_HCA: 'mlx5' }), /^on .* uses RDMA over mlx5$/)
  t.match(logOf('bond0', { NCCL_IB_DISABLE: '1' }), /^on .* uses TCP$/)
})

t.test("NCCL stays in the interface's InfiniBand partition", async t => {
  const sysfs = writeSysfs(t.testdir(), {
    'net/ib0': { pkey: '0xffff' },
    'net/ib0.8001': { pkey: '0x8001', parent: 'ib0' },
    'net/ib1.8001': { pkey: '0x8001', parent: 'ib1' },
    'net/bond2': { 'bonding/slaves': 'ib0.8001 ib1.8001' },
    'infiniband/mlx4_0/ports/1/pkeys': { 0: '0x7fff', 1: '0x0001', 2: '0x8001' },
    'infiniband/mlx4_0/ports/2/pkeys': { 0: '0x7fff', 1: '0x8001', 2: '0x0000' }
  })
  const envOf = (name: string, env = {}) =>
    findTrustedNetwork(name, env, { [name]: [{ family: 'IPv4', address: '10.0.0.7' }] } as never, sysfs).env
  t.hasStrict(envOf('ib0.8001'), { NCCL_IB_HCA: '=mlx4_0:1', NCCL_IB_PKEY: '2' })
  t.strictSame(
    ['ib0', 'ib1.8001', 'bond1', 'bond0'].map(name => envOf(name).NCCL_IB_PKEY),
    ['0', '1', '0', undefined]
  )
  t.throws(() => envOf('bond2'), { name: 'InvalidParametersError', message: /partition 0x8001 at one index/ })
  for (const advised of [{ NCCL_IB_DISABLE: '1' }, { NCCL_IB_HCA: '=mlx4_0:2', NCCL_IB_PKEY: '1' }])
    t.notOk(envOf('bond2', advised).NCCL_IB_PKEY)
})
