// runs long
import t from 'tap'
import { z } from 'zod'
import { actor } from '../../../actors/index.ts'
import { Meshes, until } from '../meshes.ts'

const devices = (...ids: string[]) => ids.map(id => ({ id, kind: id.slice(0, 3) as 'cpu' | 'gpu', name: id, providers: ['cpu'] }))
const keysOf = (list: { key: string }[]) => list.map(({ key }) => key).join(' ')

const Worker = actor('worker', {
  placement: 'each-device',
  state: z.object({ n: z.number().default(0) }),
  calls: {
    devices: ({ devices }) => devices,
    peers: ({ peers }) => peers(),
    nodes: ({ nodes }) => nodes(),
    add: ({ state }) => ++state.n,
    finish: ({ passivate }) => passivate()
  }
})

t.test('each free device gets one actor, which every node can call', async t => {
  const offered = { a: devices('gpu:0', 'gpu:1'), b: devices('cpu:0'), c: devices('cpu:0') }
  const [a, b, c] = (await Meshes.of(t, ['a', 'b', 'c'], peer => ({ devices: offered[peer] }))).runtimes
  const lease = a.leases.lease('gpu:0', 'a program')
  for (const runtime of [a, b]) runtime.register(Worker)
  t.equal(keysOf(c.peers(Worker)), 'a/gpu:1 b/cpu:0')
  for (const { key, device } of c.peers(Worker)) t.same(await c.at(Worker, key).call('devices'), [device])
  t.same(await c.at(Worker, 'a/gpu:1').call('peers'), [{ key: 'b/cpu:0', node: 'b', host: 'b', device: 'cpu:0' }])
  t.match(await a.at(Worker, 'b/cpu:0').call('nodes'), [
    { node: 'a', self: false, devices: [{ free: false }, { free: false }] },
    { node: 'b', self: true },
    { node: 'c', devices: [{ id: 'cpu:0', free: true }] }
  ])
  await t.rejects(b.at(Worker, 'a/gpu:0').call('add'), { name: 'UnreachableError', message: /gpu:0 of a is not running/ })
  await t.rejects(b.at(Worker, 'first').call('add'), { name: 'InvalidParametersError', message: /take one from peers/ })
  lease.release()
  await until('the freed device to get an actor', () => c.peers(Worker).length === 3)
})

t.test('needs select the devices, and a finished actor leaves its device to the next type', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'], peer => ({ devices: devices('cpu:0', 'gpu:0'), labels: { rack: peer } }))
  const [a, b] = meshes.runtimes
  const Picky = actor('picky', { placement: 'each-device', needs: { devices: { kind: 'gpu' }, labels: { rack: 'a' } }, calls: {} })
  for (const type of [Worker, Picky]) a.register(type)
  b.register(Picky)
  t.same(a.peers(Picky), [])
  for (const { key } of a.peers(Worker)) await b.at(Worker, key).call('finish')
  await until('the next type to start', () => a.peers(Picky).length > 0)
  t.equal(keysOf(a.peers(Picky)), 'a/gpu:0')
  await t.rejects(a.at(Worker, 'a/cpu:0').call('add'), { message: /has finished/ })
  t.same(a.leases.free(), ['cpu:0'])
})

t.test('an actor follows the nodes and peers that go and come', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'], () => ({ devices: devices('cpu:0') }))
  const seen = { peers: [] as string[], nodes: [] as number[], hasEnded: false }
  const Watcher = actor('watcher', {
    calls: {},
    async run({ watchPeers, watchNodes }) {
      const following = Array.fromAsync(watchNodes(), list => seen.nodes.push(list.length))
      for await (const list of watchPeers(Worker)) seen.peers.push(keysOf(list))
      await following
      seen.hasEnded = true
    }
  })
  const [a] = meshes.runtimes
  for (const runtime of meshes.runtimes) runtime.register(Worker)
  await a.at(Worker, 'b/cpu:0').call('add')
  a.register(Watcher)
  a.activate(Watcher, 'x')
  const lists = (count: number) => until(`${count} lists`, () => seen.peers.length === count && seen.nodes.length === count)
  await lists(1)
  meshes.kill('b')
  await lists(2)
  await t.rejects(a.at(Worker, 'b/cpu:0').call('add'), { name: 'UnreachableError', message: /gone with its node/ })
  const { runtime: b } = await meshes.restart('b')
  b.register(Worker)
  await lists(3)
  await a.deactivate(Watcher, 'x')
  t.same(seen, { peers: ['a/cpu:0 b/cpu:0', 'a/cpu:0', 'a/cpu:0 b/cpu:0'], nodes: [2, 1, 2], hasEnded: true })
  t.throws(() => a.peers(Watcher), { message: /watcher has no peers/ })
})

t.test('a job comes first, and a drain suspends the actors with their state', async t => {
  let isDrained = false
  const plan = { isDrained: () => isDrained, isPlanned: device => device === 'cpu:0' }
  const [a] = (await Meshes.of(t, ['a'], () => ({ devices: devices('cpu:0', 'cpu:1'), plan }))).runtimes
  a.register(Worker)
  t.equal(keysOf(a.peers(Worker)), 'a/cpu:1')
  await a.at(Worker, 'a/cpu:1').call('add')
  isDrained = true
  await until('the device to be free', () => a.leases.free().length === 2)
  isDrained = false
  await until('the actor to return', () => a.peers(Worker).length === 1)
  t.equal(await a.at(Worker, 'a/cpu:1').call('add'), 2)
})

t.test('an actor that fails to start or crashes is started again without a call', async t => {
  const [a] = (await Meshes.of(t, ['a'], () => ({ devices: devices('cpu:0') }))).runtimes
  let starts = 0
  const Fragile = actor('fragile', {
    placement: 'each-device',
    create() {
      if (++starts === 1) throw new Error('not yet')
    },
    calls: {},
    async run() {
      if (starts === 2) throw new Error('once more')
    }
  })
  a.register(Fragile)
  await until('the third start to finish', () => starts === 3 && a.leases.free().length === 1)
  a.startDeviceActors()
  t.same(a.peers(Fragile), [])
})

t.test('a definition that contradicts its placement is refused', async t => {
  const base = { placement: 'each-device' as const, calls: {} }
  t.throws(() => actor('x', { ...base, identity: 'fenced' }), { message: /cannot be fenced/ })
  t.throws(() => actor('x', { ...base, needs: { devices: { kind: 'gpu', count: 2 } } }), { message: /remove needs.devices.count/ })
})
