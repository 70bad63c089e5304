import * as fc from 'fast-check'
import t from 'tap'
import { actor, address, event } from '../../actors/index.ts'
import { LeaseTable } from '../../actors/placement/lease-table.ts'
import { type Candidate, placementOrder } from '../../actors/placement/placement.ts'
import { NotFoundError, OverloadedError } from '../../common/index.ts'
import { testSeed } from '../seed.ts'
import { keyOn, Meshes, until } from './meshes.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

const gpu = (i: number) => ({ id: `gpu:${i}`, kind: 'gpu' as const, name: 'g', providers: ['cuda'] })

function member(peer: string, gpus = 0, labels: Record<string, string> = {}): Candidate {
  return { peer, capabilities: { peer, devices: Array.from({ length: gpus }, (_, i) => gpu(i)), fabrics: [], labels, free: [] } }
}

t.test("equal views give equal owners in any order, and a node's failure moves only its own actors", async t => {
  await fc.assert(
    fc.property(fc.uniqueArray(fc.string({ minLength: 1, maxLength: 8 }), { minLength: 2, maxLength: 12 }), fc.nat(1e6), (peers, n) => {
      const target = address('a', `k${n}`)
      const order = placementOrder(
        target,
        undefined,
        peers.map(p => member(p))
      )
      const again = placementOrder(
        target,
        undefined,
        peers.toReversed().map(p => member(p))
      )
      const fewer = placementOrder(
        target,
        undefined,
        peers.filter(p => p !== order[0]).map(p => member(p))
      )
      return order.join('\n') === again.join('\n') && fewer.join('\n') === order.slice(1).join('\n')
    }),
    { seed }
  )
  t.pass()
})

t.test('only members that meet the requirements are chosen, in proportion to their capacity', async t => {
  const members = [member('none'), member('one', 1), member('three', 3), member('eu', 2, { region: 'eu' })]
  const counts = new Map<string, number>()
  for (let i = 0; i < 3000; i++) {
    const [first] = placementOrder(address('a', `k${i}`), { needs: { devices: { kind: 'gpu' } } }, members)
    counts.set(first!, (counts.get(first!) ?? 0) + 1)
  }
  t.equal(counts.get('none'), undefined)
  for (const [peer, share] of [
    ['one', 1 / 6],
    ['three', 3 / 6],
    ['eu', 2 / 6]
  ] as const) {
    t.ok(Math.abs(counts.get(peer)! / 3000 - share) < 0.05, `${peer}: ${counts.get(peer)}`)
  }
  t.same(placementOrder(address('a', 'k'), { needs: { labels: { region: 'eu' } } }, members), ['eu'])
  t.same(placementOrder(address('a', 'k'), { needs: { devices: { kind: 'gpu', count: 4 } } }, members), [])
})

t.test('the nodes of one machine lease a GPU to only one holder', async t => {
  const held = new Set<string>()
  const hold = (uuid: string) => {
    if (held.has(uuid)) return undefined
    held.add(uuid)
    return () => void held.delete(uuid)
  }
  const devices = [0, 1].map(i => ({ ...gpu(i), uuid: `GPU-${i}` }))
  const [one, other] = [0, 1].map(() => new LeaseTable({ devices: () => devices, hold }))
  const needs = { devices: { kind: 'gpu' as const } }
  const lease = one!.admit(needs, 'actor')
  t.throws(() => other!.lease('gpu:0', 'program'), { name: 'OverloadedError', message: /held by another node of this machine/ })
  t.throws(() => other!.admit({ devices: { kind: 'gpu', count: 2 } }, 'actor'), OverloadedError)
  t.same([...held], ['GPU-0'], 'what is refused holds nothing')
  t.same(other!.admit(needs, 'actor').devices, ['gpu:1'])
  lease.release()
  other!.lease('gpu:0', 'trainer', { itself: true })
  t.same([...held], ['GPU-1'], "a trainer's own process holds it")
})

t.test('pack puts a kind on one node, near puts an actor with another', async t => {
  const members = ['a', 'b', 'c', 'd'].map(p => member(p))
  const packed = new Set(Array.from({ length: 20 }, (_, i) => placementOrder(address('a', `k${i}`), { placement: 'pack' }, members)[0]))
  t.equal(packed.size, 1)
  t.equal(placementOrder(address('a', 'k'), {}, members, 'c')[0], 'c')
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const Room = actor('room', { calls: { ping: ({ key }) => key } })
  const Guest = actor('guest', { placement: { near: key => address('room', key) }, calls: { ping: ({ key }) => key } })
  const Named = actor('named', { placement: { near: 'room' }, calls: {} })
  const Tied = actor('tied', { placement: { near: address('room', 'x') }, calls: {} })
  for (const r of meshes.runtimes) for (const type of [Room, Guest, Named, Tied]) r.register(type)
  const [a] = meshes.runtimes
  for (const key of ['x', 'y', 'z', 'w']) {
    for (const name of ['guest', 'named']) t.equal(a!.owner(name, key), a!.owner('room', key), name)
    t.equal(a!.owner('tied', key), a!.owner('room', 'x'))
  }
  t.equal(await a!.at(Guest, 'x').call('ping'), 'x')
})

t.test('a device has one holder, and an actor that does not fit is refused and tried on the next node', async t => {
  const leases = new LeaseTable({ devices: () => [gpu(0), gpu(1)], memory: 100 })
  const lease = leases.lease('gpu:0', 'job')
  t.throws(() => leases.lease('gpu:0', 'other'), OverloadedError)
  t.throws(() => leases.lease('gpu:9', 'other'), NotFoundError)
  t.throws(() => leases.admit({ devices: { kind: 'gpu', count: 2 } }, 'actor'), OverloadedError)
  const both = leases.admit({ devices: { kind: 'gpu' }, memory: 60 }, 'actor')
  t.same(leases.free(), [])
  t.throws(() => leases.admit({ memory: 41 }, 'more'), OverloadedError)
  lease.release()
  lease.release()
  both.release()
  t.same(leases.free(), ['gpu:0', 'gpu:1'])
  const meshes = await Meshes.of(t, ['a', 'b', 'c'], peer => ({ devices: peer === 'c' ? [] : [gpu(0)] }))
  const Holder = actor('holder', { needs: { devices: { kind: 'gpu' } }, calls: { ping: ({ key }) => key } })
  for (const r of meshes.runtimes) r.register(Holder)
  const [a] = meshes.runtimes
  for (const key of ['x', 'y']) t.equal(await a!.at(Holder, key).call('ping'), key)
  t.same(
    meshes.runtimes.map(r => r.leases.free().length),
    [0, 0, 0],
    'one on each node that has a device, whatever their first choices were'
  )
  await t.rejects(a!.at(Holder, 'z').call('ping'), OverloadedError, 'and no third')
  t.equal(await meshes.node('c').runtime.at(Holder, 'x').call('ping'), 'x')
})

t.test('an actor runs only on nodes that have registered it, and moves when another node registers it', async t => {
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  const [a, b, c] = meshes.runtimes
  const Soft = actor('soft', { calls: { hello: ({ key }) => key } })
  const Fenced = actor('fenced', { identity: 'fenced', calls: { hello: ({ key }) => key } })
  for (const type of [Soft, Fenced]) a!.register(type)
  const keys = Array.from({ length: 12 }, (_, i) => `k${i}`)
  for (const key of keys) {
    for (const type of [Soft, Fenced]) t.equal(await c!.at(type, key).call('hello'), key)
    t.ok(a!.isActive(Soft, key) && a!.isActive(Fenced, key))
  }
  b!.register(Soft)
  const moved = keys.filter(key => c!.owner('soft', key) === 'b')
  t.ok(moved.length > 0 && moved.length < keys.length)
  await until('those that belong there to move', () => !moved.some(key => a!.isActive(Soft, key)))
  for (const key of keys) t.equal(a!.isActive(Soft, key), !moved.includes(key))
  meshes.kill('a')
  for (const key of keys) t.equal(await c!.at(Soft, key).call('hello'), key, 'one node is left for it')
  await t.rejects(c!.at(Fenced, 'k0').call('hello'), NotFoundError)
})

t.test("at a node's limit of active actors, the next actor runs elsewhere or is refused immediately", async t => {
  const meshes = await Meshes.of(t, ['a', 'b'], () => ({ active: 3 }))
  const Soft = actor('soft', { events: { said: event<null>() }, calls: { hello: ({ key }) => key } })
  for (const r of meshes.runtimes) r.register(Soft)
  const [a] = meshes.runtimes
  const listening = new AbortController()
  for (let i = 0; i < 6; i++) {
    t.equal(await a!.at(Soft, `k${i}`).call('hello'), `k${i}`)
    // This keeps it from freeing capacity too early.
    await a!.at(Soft, `k${i}`).subscribe('said', { signal: listening.signal })
  }
  t.same(
    meshes.runtimes.map(r => r.active().length),
    [3, 3]
  )
  await t.rejects(a!.at(Soft, 'more').call('hello'), OverloadedError)
  t.equal(await a!.at(Soft, 'k0').call('hello'), 'k0')
  listening.abort()
  await until('idle actors to make room', () => a!.active().length < 3)
  t.equal(await a!.at(Soft, 'more').call('hello'), 'more')
})

t.test("if a fenced actor's owner is full, it is skipped and every other node is tried", async t => {
  const meshes = await Meshes.of(t, ['a', 'b'], () => ({ devices: [gpu(0)] }))
  const Kept = actor('kept', { identity: 'fenced', needs: { devices: { kind: 'gpu' } }, calls: { ping: ({ key }) => key } })
  for (const r of meshes.runtimes) r.register(Kept)
  const [a, b] = meshes.runtimes
  const key = keyOn(a!, 'kept', 'a')
  const held = a!.leases.lease('gpu:0', 'other')
  await a!.at(Kept, key).call('ping')
  t.ok(b!.isActive(Kept, key))
  await b!.deactivate(Kept, key)
  held.release()
  b!.leases.lease('gpu:0', 'other')
  await a!.at(Kept, key).call('ping')
  t.ok(a!.isActive(Kept, key), 'the first choice of its placement is asked again')
})
