import t from 'tap'
import { fabrics, multiaddr, portRange } from '../../cli/parse.ts'
import { peerAddress } from '../../cli/peer-address.ts'
import { duration, integer, label, number, oneOf, settings as option } from '../../common/options/index.ts'
import { queueOptions } from '../../jobs/options.ts'

const [after, trainers, where] = [queueOptions.after.type, queueOptions.trainers.type, queueOptions.where.type]
const wrong = { name: 'InvalidParametersError', exitCode: 2 }

t.test('integer options accept only integers', async t => {
  const parse = integer(1, 10)
  t.equal(parse('--n', '10'), 10)
  for (const text of ['0', '11', '1.5', '1e1', '0x1', '-1', '', ' 1', 'NaN', 'Infinity', '99999999999999999999']) {
    t.throws(() => parse('--n', text), { ...wrong, message: `--n takes a whole number from 1 to 10, not '${text}'` })
  }
  t.throws(() => integer(1)('--n', '0'), { message: "--n takes a whole number from 1, not '0'" })
})

t.test('numbers must be within their range', async t => {
  const rate = number({ above: 0, to: 10 })
  t.equal(rate('--lr', '1e-3'), 0.001)
  t.equal(rate('--lr', '.5'), 0.5)
  for (const text of ['0', '10.1', '-1', 'x', 'NaN', 'Infinity', '1e999', '0x10', '1_0']) {
    t.throws(() => rate('--lr', text), { ...wrong, message: `--lr takes a number above 0, at most 10, not '${text}'` })
  }
  t.equal(number({ from: 0, below: 1 })('--momentum', '0'), 0)
  t.throws(() => number({ from: 0, below: 1 })('--momentum', '1'), wrong)
})

t.test('choices, times, labels, ports and addresses are parsed', async t => {
  t.equal(oneOf('wait', 'continue')('--on-split', 'wait'), 'wait')
  t.throws(() => oneOf('wait', 'continue')('--on-split', 'x'), { ...wrong, message: "--on-split takes wait or continue, not 'x'" })
  const ttl = duration(60_000, 86_400_000)
  t.equal(ttl('--ttl', '90m'), 5_400_000)
  for (const text of ['90', '1s', '2d', '1.5h', '']) t.throws(() => ttl('--ttl', text), wrong)
  t.same(label('--label', 'rack=3', { room: 'a' }), { room: 'a', rack: '3' })
  for (const text of ['rack', '=3', 'a b=c']) t.throws(() => label('--label', text, {}), wrong)
  t.same(portRange('--bulk-ports', '4100-4199'), [4100, 4199])
  t.same(portRange('--bulk-ports', '4100'), [4100, 4100])
  t.same(fabrics('--fabric', 'rdma, shm'), ['shm', 'rdma', 'stream'])
  t.same(fabrics('--fabric', 'stream'), ['stream'])
  t.same(fabrics('--fabric', 'roce'), ['roce', 'stream'])
  for (const text of ['', 'ethernet', 'shm;rdma'])
    t.throws(() => fabrics('--fabric', text), /takes one or more of shm, rdma, infiniband, roce, stream/)
  for (const text of ['0-1', '5-4', '1-70000', 'x']) t.throws(() => portRange('--bulk-ports', text), wrong)
  t.equal(multiaddr('--peer', '/ip4/192.0.2.1/tcp/4001'), '/ip4/192.0.2.1/tcp/4001')
  for (const text of ['192.0.2.1:4001', '/', '/ip4', '/ip4/1.2.3.4/tcp/1\n']) t.throws(() => multiaddr('--peer', text), wrong)
})

t.test('trainer counts, node selectors and job dependencies are parsed', async t => {
  t.same(
    ['all', '3', '1..4', '2..2'].map(text => trainers('--trainers', text)),
    ['all', 3, { min: 1, max: 4 }, 2]
  )
  t.throws(() => trainers('--trainers', '4..2'), { ...wrong, message: "--trainers takes the smaller number first: 2..4, not '4..2'" })
  for (const text of ['', '0', '0..2', '1..', '..4', '1...4', '1-4', '5000', 'ALL']) t.throws(() => trainers('--trainers', text), wrong)
  t.same(where('--where', 'gpu=h200,region=eu', { rack: '3' }), { rack: '3', gpu: 'h200', region: 'eu' })
  for (const text of ['', 'gpu', 'gpu=', '=h200', 'gpu=h200,', 'gpu=h200,,region=eu', 'gpu h200']) {
    t.throws(() => where('--where', text), { ...wrong, message: /^--where takes key=value/ })
  }
  t.throws(() => where('--where', 'gpu=h200,gpu=a100'), { ...wrong, message: /names gpu twice/ })
  t.same(after('--after', 'b:any', after('--after', 'a')), [
    { job: 'a', exit: 'done' },
    { job: 'b', exit: 'any' }
  ])
  for (const text of ['', ':any', 'a:', 'a:b', 'a:done:any'])
    t.throws(() => after('--after', text), { ...wrong, message: /^--after takes a job/ })
})

t.test('strategy options are numbers, booleans or strings', async t => {
  t.same(option('--strategy-option', 'h=8'), { h: 8 })
  t.same(option('--strategy-option', 'average-optimizer=true', { h: 8 }), { h: 8, 'average-optimizer': true })
  t.same(option('--strategy-option', 'codec=top-k:0.01'), { codec: 'top-k:0.01' })
  for (const wrong of ['h', '=8', 'H=8', 'h=']) t.throws(() => option('--strategy-option', wrong), { name: 'InvalidParametersError' })
})

t.test('a peer is a host with an optional port, or a multiaddr', async t => {
  const expected = {
    gpu1: '/dns/gpu1/tcp/4001',
    'mesh.example.org.:5000': '/dns/mesh.example.org./tcp/5000',
    '192.0.2.1': '/ip4/192.0.2.1/tcp/4001',
    '2001:db8::1': '/ip6/2001:db8::1/tcp/4001',
    '[2001:db8::1]:5000': '/ip6/2001:db8::1/tcp/5000',
    '/dns4/gpu1/tcp/1': '/dns4/gpu1/tcp/1'
  }
  for (const [text, address] of Object.entries(expected)) t.equal(peerAddress('--peer', text), address)
  for (const text of ['', '4001', '10.0.1', 'gpu1:', 'gpu1:0', 'gpu1:65536', 'a b', '[gpu1]', 'http://gpu1', 'ip4/192.0.2.1/tcp/1'])
    t.throws(() => peerAddress('--peer', text), { exitCode: 2, message: /--peer takes HOST, HOST:PORT or a multiaddr/ }, text)
})
