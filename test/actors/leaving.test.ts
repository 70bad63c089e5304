import t from 'tap'
import { z } from 'zod'
import { decodeRecord } from '../../actors/fenced/epoch-codec.ts'
import { actor } from '../../actors/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'
import { Counter, looping, mesh } from './persistent-counter.ts'

t.test('a node hands over its actors before it leaves', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c', 'd')
  const [a, b] = meshes.runtimes
  const Soft = actor('soft', { identity: 'soft', state: z.object({ n: z.number().default(0) }), calls: { add: ({ state }) => ++state.n } })
  for (const r of meshes.runtimes) r.register(Soft)
  const fenced = a!.at(Counter, keyOn(a!, 'counter', 'b'))
  const soft = a!.at(Soft, keyOn(a!, 'soft', 'b'))
  await fenced.call('add', 3)
  await soft.call('add')
  let left = false
  const drained = b!.drain().then(() => {
    left = true
  })
  let [added, softly] = [3, 1]
  while (!left) {
    // Concurrent callers do not notice the handover.
    t.equal(await fenced.call('add', 1), ++added)
    t.equal(await soft.call('add'), ++softly)
  }
  await drained
  t.notOk(b!.isActive(Counter, fenced.key) || b!.isActive(Soft, soft.key))
  const { store } = meshes.node('b')
  await until('the obsolete replica to be dropped', () => !store.entries().some(([key]) => /^[lc]\//.test(key)))
  meshes.kill('b')
  t.equal(await fenced.call('add', 1), added + 1)
  t.equal(await soft.call('add'), softly + 1, 'soft state is handed over, too')
  t.notOk(a!.voters(fenced).includes('b'), 'its copy is kept elsewhere')
})

t.test('a node that leaves a mesh of two hands its votes to the other, whichever of them owns the actor', async t => {
  const meshes = await mesh(t, 'a', 'b')
  const [a, b] = meshes.runtimes
  const keys = [keyOn(a!, 'counter', 'a'), keyOn(a!, 'counter', 'b')]
  for (const key of keys) await b!.at(Counter, key).call('add', 2)
  await a!.drain()
  for (const key of keys) t.same(b!.voters({ actor: 'counter', key }), ['b'])
  meshes.kill('a')
  for (const key of keys) t.equal(await b!.at(Counter, key).call('add', 1), 3)
})

t.test("a leaving voter's replacement has the state before that voter is gone, even if the actor is never called", async t => {
  const two = await mesh(t, 'a', 'b')
  const [a, b] = two.runtimes
  const key = keyOn(a!, 'counter', 'b')
  await a!.at(Counter, key).call('add', 2)
  await a!.drain()
  two.kill('a')
  t.same(b!.voters({ actor: 'counter', key }), ['b'])
  two.kill('b')
  const { runtime } = await two.restart('b')
  runtime.register(Counter)
  t.equal(await runtime.at(Counter, key).call('get'), 2)
})

t.test('voters can leave one after another, because each hands over its replica first', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c', 'd', 'e')
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'a'))
  await counter.call('add', 7)
  for (const voter of runtime.voters(counter).filter(v => v !== 'a')) {
    await meshes.node(voter).runtime.drain()
    meshes.kill(voter)
  }
  await meshes.node(runtime.owner('counter', counter.key)).runtime.deactivate(Counter, counter.key)
  t.equal(await counter.call('get'), 7)
})

t.test('a restarted node hands over the actors that it has not activated since', async t => {
  const meshes = await mesh(t, 'a', 'b', 'c')
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'c'))
  await counter.call('add', 7)
  meshes.kill('c')
  const restarted = (await meshes.restart('c')).runtime
  restarted.register(Counter)
  await restarted.drain()
  t.same(restarted.voters(counter), ['a', 'b'])
  meshes.kill('c')
  await meshes.node('b').runtime.drain()
  meshes.kill('b')
  t.equal(await counter.call('get'), 7)
})

t.test("an actor's state is handed over even if no node runs its code", async t => {
  const names = ['a', 'b', 'c', 'd', 'e']
  const meshes = await mesh(t, ...names)
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'a'))
  await counter.call('add', 7)
  const voters = runtime.voters(counter)
  for (const name of names) meshes.kill(name)
  for (const name of names) await meshes.restart(name)
  for (const voter of voters) {
    await meshes.node(voter).runtime.drain()
    meshes.kill(voter)
  }
  const left = names.filter(name => !voters.includes(name)).map(name => meshes.node(name).runtime)
  for (const r of left) r.register(Counter)
  t.equal(await left[0]!.at(Counter, counter.key).call('get'), 7)
})

t.test('a loop whose code is unavailable while its voters change restarts once a node has the code', async t => {
  const names = ['a', 'b', 'c', 'd']
  const meshes = await Meshes.of(t, names)
  let begun = 0
  const Looping = looping(() => begun++)
  const { runtime } = meshes.node('a')
  runtime.register(Looping)
  const loop = runtime.at(Looping, 'x')
  await loop.call('get')
  const leaves = runtime.voters(loop).find(v => v !== 'a')!
  const stays = names.find(name => !['a', leaves].includes(name))!
  meshes.kill('a')
  await meshes.node(leaves).runtime.drain()
  const { runtime: next, mesh } = meshes.node(stays)
  t.notOk(next.voters(loop).includes(leaves))
  const owner = () => decodeRecord(mesh.records.get('actor-epoch', 'looping/x')!.payload).owner
  await until('nodes that cannot run it to release it', () => owner() === '')
  ;(await meshes.restart('a')).runtime.register(Looping)
  await until('its next life', () => begun === 2)
})
