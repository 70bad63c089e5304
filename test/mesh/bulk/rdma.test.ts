import { spawnSync } from 'node:child_process'
import { decode, encode } from '@ipld/dag-cbor'
import t from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { createRdmaTransport, lockedBytesPerChannel } from '../../../mesh/bulk/transports/rdma/rdma.ts'
import {
  connectionManagerProblem,
  fastest,
  openedByUcx,
  restrictToAddress,
  unknownToUcx,
  withAddress
} from '../../../mesh/bulk/transports/selection.ts'
import { ucxReport } from '../../../native/index.ts'
import { settings } from '../../rdma/end.ts'

// Tests that need a connection are in test/rdma, because UCX 1.13's TCP connector sometimes aborts the process with a failed assertion when
// a connection is closed immediately.
const report = ucxReport()

t.test('invalid connection details are refused', { skip: 'problem' in report && `no UCX here: ${report.problem}` }, async t => {
  const way = createRdmaTransport(settings)
  t.teardown(() => way.close())
  // UCX does not keep the process alive.
  const timer = setInterval(() => {}, 1000)
  t.teardown(() => clearInterval(timer))
  for (const lie of [
    (d: any) => ({ ...d, address: 'zz' }),
    (d: any) => ({ ...d, key: new Uint8Array(5000) }),
    (d: any) => ({ ...d, bytes: 64 }),
    (d: any) => ({ ...d, ports: [['/etc/passwd']] }),
    (d: any) => ({ ...d, ends: [] }),
    (d: any) => ({ ...d, ends: new Array(9).fill(d.ends[0]) }),
    () => 'nothing'
  ]) {
    const attempt = await way.begin('peer', true)
    const told = encode(lie(decode(attempt.details)))
    await t.rejects(attempt.complete(told, AbortSignal.timeout(60_000)), { message: /malformed|rings have 64 bytes/ })
    attempt.abandon()
  }
})

t.test('UCX opens only the chosen devices', { skip: 'problem' in report && `no UCX here: ${report.problem}` }, async t => {
  const [present, absent] = ['lo', 'mlx5_99:1'].map(devices => createRdmaTransport({ ...settings, devices }))
  const timer = setInterval(() => {}, 1000)
  t.teardown(() => clearInterval(timer))
  for (const way of [present, absent]) t.teardown(() => way.close())
  const attempt = await present.begin('peer', true)
  attempt.abandon()
  await t.rejects(absent.begin('peer', true), { name: 'UnreachableError' })
})

const confined = ['setpriv', 'prlimit'].every(tool => spawnSync(tool, ['--version']).status === 0)

t.test("the 'ulimit -l' limit is read from the system, and the setting to change is named", { skip: !confined && 'no util-linux' }, t => {
  const script = "import('./mesh/bulk/transports/rdma/locked-memory.ts').then(m => console.log(m.shortOfLockedMemory(4194304) ?? 'enough'))"
  const told = (bytes: number) => {
    const command = ['--bounding-set=-ipc_lock', 'prlimit', `--memlock=${bytes}:${bytes}`, process.execPath, '-e', script]
    // Only root has this capability to drop.
    const [tool, ...args] = process.getuid?.() === 0 ? ['setpriv', ...command] : command.slice(1)
    const { stdout, stderr } = spawnSync(tool!, args, { encoding: 'utf8' })
    return stdout + stderr
  }
  t.match(told(65_536), /needs 4096 KiB.*'ulimit -l' leaves 64 KiB: raise it \('memlock'/)
  t.match(told(4_194_304), /^enough/)
  t.end()
})

t.test('RDMA is unavailable if no connection could be made, as with the default limit of 8 MiB of locked memory', t => {
  t.ok(lockedBytesPerChannel() > 8 * 1024 * 1024)
  t.match(
    connectionManagerProblem('/dev/infiniband/absent'),
    /^ENOENT.*infiniband\/absent.*: load the kernel module rdma_ucm, and give a container/
  )
  t.equal(connectionManagerProblem('/dev/null'), undefined)
  t.end()
})

t.test('both sides retry equally often, whatever ports each has', t => {
  const [one, two, three] = [1, 2, 3].map(length =>
    createRdmaTransport({ ...settings, ports: Array.from({ length }, (_, i) => [`10.0.${i}.1/24`]) })
  )
  const attempts = (a = one!, b = one!) => [a.fallbacks!(b.proposal).length, b.fallbacks!(a.proposal).length]
  t.same(attempts(one, two), [0, 0])
  t.same(attempts(two, three), [2, 2])
  t.notOk(two!.suits(createRdmaTransport({ ...settings, kinds: 'other', ports: [['10.0.0.1'], ['10.0.0.2']] }).proposal))
  t.end()
})

t.test('ports without an address are named, and do not count as a fabric', t => {
  const warnings: string[] = []
  const fabrics = [
    { kind: 'infiniband', device: 'mlx5_0:1' },
    { kind: 'roce', device: 'mlx5_1:1' }
  ] as const
  const addressed = withAddress(fabrics, device => (device === 'mlx5_1:1' ? ['10.0.0.1/24'] : []), {
    ...silentLogger,
    warn: message => warnings.push(message)
  })
  t.same(addressed, [{ kind: 'roce', device: 'mlx5_1:1', addresses: ['10.0.0.1/24'] }])
  t.match(warnings, [/mlx5_0:1 is not used for RDMA.*address/])
  t.equal(warnings.length, 1)
  t.end()
})

t.test('ports that UCX_NET_DEVICES excludes carry no rail', t => {
  const ports = ['mlx5_0:1', 'mlx5_1:1', 'mlx5_1:2'].map(device => ({ device }))
  t.same(openedByUcx(ports), ports)
  t.same(openedByUcx(ports, 'mlx5_1'), ports.slice(1))
  t.same(openedByUcx(ports, 'mlx5_[0-1]:1'), ports.slice(0, 2))
  t.same(openedByUcx(ports, '^mlx5_[1-12]'), ports.slice(0, 1))
  t.same(openedByUcx(ports, 'mlx5_1:2,eth0'), ports.slice(2))
  t.same(openedByUcx(ports, '^mlx5_0:1'), ports.slice(1))
  t.end()
})

t.test('an older UCX gets the full names of the ports in UCX_NET_DEVICES', async t => {
  const ports = ['mlx5_0:1', 'mlx5_1:1'].map(device => ({ device }))
  for (const listed of ['mlx5_0,mlx5_1:1', 'mlx5_[0-1]:1']) {
    for (const version of ['1.9.0', '1.20.1']) t.match(unknownToUcx(ports, version, listed), /set UCX_NET_DEVICES=mlx5_0:1,mlx5_1:1$/)
    t.equal(unknownToUcx(ports, '1.21.0', listed), undefined)
  }
  for (const listed of [undefined, 'mlx5_0:1,mlx5_1:1', 'eth0']) t.equal(unknownToUcx(ports, '1.16.0', listed), undefined)
})

t.test('if a trainer listens on one address of the fabric, RDMA uses only that address', t => {
  const ports = [{ addresses: ['10.0.1.7/24', 'fd00::7/64'] }, { addresses: ['203.0.113.7/24'] }]
  t.same(restrictToAddress('10.0.1.7', ports), [{ addresses: ['10.0.1.7/24'] }])
  t.equal(restrictToAddress('192.168.0.7', ports), ports)
  t.equal(restrictToAddress(undefined, ports), ports)
  t.same(fastest([{ rate: 25 }, { rate: 200 }, {}, { rate: 200 }]), [{ rate: 200 }, { rate: 200 }], 'a slower port is excluded')
  t.end()
})

t.test('missing libraries are reported with the package to install', t => {
  const script = "import('./native/index.ts').then(native => console.log(native.ucxReport().problem))"
  const { stdout } = spawnSync(process.execPath, ['-e', script], {
    encoding: 'utf8',
    env: { ...process.env, GRADMESH_UCX_LIBRARY: 'libnothing.so' }
  })
  // Without the headers, this part is not built at all.
  const built = 'version' in report || /libucx0/.test(report.problem)
  t.match(
    stdout,
    built ? /absent \(Debian: apt-get install libucx0\)/ : /missing, install them first \(Debian: apt-get install libucx-dev\)/
  )
  t.end()
})
