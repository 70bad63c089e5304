import t, { type Test } from 'tap'
import { z } from 'zod'
import { actor } from '../../actors/index.ts'
import { Moves, type MovesInit } from '../../actors/moves.ts'
import { InvalidParametersError, rendezvousOrder, silentLogger } from '../../common/index.ts'
import { Meshes, until } from './meshes.ts'

const Counter = actor('counter', {
  identity: 'soft',
  state: z.object({ n: z.number().default(0) }),
  calls: { add: ({ state }) => ++state.n }
})

/** Creates nodes that have registered the counter, and collects their warnings. */
async function mesh(t: Test, ...peers: string[]) {
  const warnings: string[] = []
  const logger = { ...silentLogger, warn: (text: string) => warnings.push(text) }
  const meshes = await Meshes.of(t, peers, () => ({ logger }))
  for (const r of meshes.runtimes) r.register(Counter)
  return { meshes, warnings }
}

t.test('actors move when the membership changes, and the node stays responsive meanwhile', async t => {
  let members = (_: unknown) => {}
  let alive = ['a', 'b']
  let settle: (() => void) | undefined
  let looks = 0
  const mesh = {
    peer: 'a',
    alive: () => alive,
    handle: () => () => {},
    handleStream: () => () => {},
    onMembers: (callback: typeof members) => {
      members = callback
      return () => {}
    },
    onCapabilities: () => () => {}
  }
  let actors: object[] = []
  const moves = new Moves({
    mesh,
    clock: {
      now: () => 0,
      setTimer: (_: number, callback: () => void) => {
        settle = callback
        return () => {}
      }
    },
    logger: silentLogger,
    places: {
      draining: false,
      order: () => {
        const end = performance.now() + 1
        while (performance.now() < end);
        looks++
        return ['a', 'b']
      }
    },
    activations: { list: () => actors, passivated: { names: () => [] } },
    watches: undefined,
    kind: () => undefined
  } as unknown as MovesInit)
  t.teardown(() => moves.close())
  const change = (change: string) => members({ change, member: { peer: 'b' } })
  change('joined')
  const follow = settle
  settle = undefined
  follow!()
  for (const what of ['suspect', 'updated', 'alive']) change(what)
  t.equal(settle, undefined, 'the same members are alive')
  alive = ['a']
  change('dead')
  t.ok(settle)
  actors = Array.from({ length: 60 }, (_, i) => ({ name: `soft/${i}`, activation: { pinned: false }, kind: { fenced: false }, choice: 0 }))
  const followed = moves.follow()
  await new Promise(resolve => setImmediate(resolve))
  t.ok(looks < actors.length, `${looks} were looked at before anything else had its turn`)
  await followed
  t.equal(looks, actors.length)
})

t.test('a soft actor keeps its state if its destination node dies during the move', async t => {
  const { meshes, warnings } = await mesh(t, 'a', 'b')
  const a = meshes.node('a').runtime
  const [awake, asleep] = Array.from({ length: 100 }, (_, i) => `k${i}`).filter(key => a.owner('counter', key) === 'b')
  meshes.kill('b')
  for (const key of [awake!, asleep!]) t.equal(await a.at(Counter, key).call('add'), 1)
  await a.deactivate(Counter, asleep!)
  await meshes.restart('b')
  meshes.cut(['a'], ['b'], false)
  meshes.node('b').runtime.register(Counter)
  await until('both to be offered', () => [awake, asleep].every(key => warnings.some(w => w.includes(`counter/${key} was not taken by b`))))
  meshes.kill('b')
  meshes.heal()
  for (const key of [awake!, asleep!]) t.equal(await a.at(Counter, key).call('add'), 2)
})

t.test('a leaving node hands a soft actor to the next node if the first does not answer', async t => {
  const { meshes } = await mesh(t, 'a', 'b', 'c')
  const [owner, next, last] = rendezvousOrder('counter/x', ['a', 'b', 'c']) as [string, string, string]
  t.equal(await meshes.node(owner).runtime.at(Counter, 'x').call('add'), 1)
  meshes.cut([owner], [next], false)
  await meshes.node(owner).runtime.drain()
  meshes.kill(next)
  meshes.kill(owner)
  meshes.heal()
  t.equal(await meshes.node(last).runtime.at(Counter, 'x').call('add'), 2)
})

t.test('a soft actor keeps its state if it is called on its new node before the handover', async t => {
  const { meshes } = await mesh(t, 'a', 'b', 'c')
  const a = meshes.node('a').runtime
  const keys = Array.from({ length: 60 }, (_, i) => `k${i}`).filter(key => a.owner('counter', key) === 'b')
  meshes.kill('b')
  for (const key of keys) t.equal(await a.at(Counter, key).call('add'), 1)
  for (const key of keys.slice(0, 3)) for (const node of ['a', 'c']) await meshes.node(node).runtime.deactivate(Counter, key)
  await meshes.restart('b')
  const b = meshes.node('b').runtime
  b.register(Counter)
  // No handover has happened yet in this turn of the event loop.
  t.same(await Promise.all(keys.map(key => b.at(Counter, key).call('add'))), Array(keys.length).fill(2), 'when a node comes')
  const left = b.drain()
  t.same(await Promise.all(keys.map(key => a.at(Counter, key).call('add'))), Array(keys.length).fill(3), 'when it leaves')
  await left
  t.same(await Promise.all(keys.map(key => meshes.node('c').runtime.at(Counter, key).call('add'))), Array(keys.length).fill(4))
})

t.test('a soft actor that fails to open keeps its state until it can be opened', async t => {
  const meshes = await Meshes.of(t, ['a'])
  const a = meshes.node('a').runtime
  let check = async () => true
  const Picky = actor('picky', {
    identity: 'soft',
    state: z.object({ n: z.number().default(0) }).refine(() => check(), 'not now'),
    calls: { add: ({ state }) => ++state.n }
  })
  a.register(Picky)
  const picky = a.at(Picky, 'x')
  t.equal(await picky.call('add'), 1)
  const sleeps = a.deactivate(Picky, 'x')
  check = async () => false
  await t.rejects(picky.call('add'), InvalidParametersError, 'what the activation before leaves is on its way')
  await sleeps
  await t.rejects(picky.call('add'), InvalidParametersError)
  const [asked, answer] = [Promise.withResolvers<void>(), Promise.withResolvers<boolean>()]
  check = () => {
    asked.resolve()
    return answer.promise
  }
  const refused = picky.call('add')
  await asked.promise
  const ended = a.deactivate(Picky, 'x')
  answer.resolve(false)
  await t.rejects(refused)
  await ended
  check = async () => true
  t.equal(await picky.call('add'), 2)
})

t.test('a passivated soft actor on a full node resumes with its state on a node that has capacity', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'], () => ({ active: 1 }))
  for (const r of meshes.runtimes) r.register(Counter)
  const [a, b] = meshes.runtimes
  const [sleeper, other] = Array.from({ length: 100 }, (_, i) => `k${i}`).filter(key => a!.owner('counter', key) === 'a')
  const counter = a!.at(Counter, sleeper!)
  t.equal(await counter.call('add'), 1)
  await a!.deactivate(Counter, sleeper!)
  a!.activate(Counter, other!)
  t.equal(await counter.call('add'), 2)
  t.ok(b!.isActive(Counter, sleeper!))
  await Promise.all([a!.deactivate(Counter, other!), b!.deactivate(Counter, sleeper!)])
  t.equal(await counter.call('add'), 3, 'and comes back')
  t.ok(a!.isActive(Counter, sleeper!))
})
