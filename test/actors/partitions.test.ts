// runs long
// Tests fenced actors that share the ownership record of a partition.
import t, { type Test } from 'tap'
import { z } from 'zod'
import { partitionOf } from '../../actors/fenced/index.ts'
import { actor } from '../../actors/index.ts'
import { encodeValue } from '../../actors/values.ts'
import { createRng, FencedError, InvalidParametersError, NoQuorumError, OutcomeUnknownError } from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'
import { Counter, looping } from './persistent-counter.ts'

// All nodes of all running tests share one event loop, and a message takes one of its turns. On a busy machine, a few long turns outlast
// the wait for a quorum. The tests that compute therefore run first and alone, and only a few of those that wait run together.
t.jobs = 3

const ALWAYS = { partitionFrom: 0 }

async function partitioned(t: Test, peers: string) {
  const meshes = await Meshes.of(t, [...peers], () => ALWAYS)
  for (const runtime of meshes.runtimes) runtime.register(Counter)
  return meshes
}

async function restart(meshes: Meshes, peers: string) {
  for (const peer of peers) meshes.kill(peer)
  for (const peer of peers) (await meshes.restart(peer, ALWAYS)).runtime.register(Counter)
}

/** Returns `count` keys that are in the same partition as `key`. */
function neighbours(key: string, count: number): string[] {
  const keys: string[] = []
  for (let i = 0; keys.length < count; i++) if (partitionOf(`counter/n${i}`) === partitionOf(`counter/${key}`)) keys.push(`n${i}`)
  return keys
}

/** Returns the keys under which a node stores actors of partitions. */
const rowsOn = (meshes: Meshes, peer: string) => meshes.node(peer).store.keysBetween('p/', 'p0')

await t.test('many actors share a few records, and survive the loss of a node and a restart of all', async t => {
  const meshes = await partitioned(t, 'abc')
  const keys = Array.from({ length: 400 }, (_, i) => i)
  const add = (by: (i: number) => number) => Promise.all(keys.map(i => meshes.node('a').runtime.at(Counter, `k${i}`).call('add', by(i))))
  t.same(await add(i => i), keys)
  t.ok(meshes.node('a').mesh.records.list('actor-epoch').length <= 64)
  t.same(new Set(keys.map(i => meshes.node('a').runtime.owner('counter', `k${i}`))), new Set('abc'), 'all nodes own some')
  meshes.kill('b')
  t.same(await add(() => 0), keys)
  await restart(meshes, 'abc')
  t.same(await add(i => -i), new Array(400).fill(0))
})

await t.test('each activation has a higher epoch, and a long series of changes is kept', async t => {
  const meshes = await partitioned(t, 'abc')
  const { runtime } = meshes.node('a')
  const key = keyOn(runtime, 'counter', 'b')
  const counter = runtime.at(Counter, key)
  for (let i = 0; i < 300; i++) await counter.call('note', `line ${i}`.repeat(10))
  const first = await counter.call('epoch')
  await meshes.node('b').runtime.deactivate(Counter, key)
  const second = await counter.call('epoch')
  meshes.kill('b')
  t.ok(first < second && second < (await counter.call('epoch')))
  t.equal(await counter.call('note', 'last'), 301)
})

await t.test('a large state reaches a voter that missed it', async t => {
  const meshes = await partitioned(t, 'abc')
  const key = keyOn(meshes.node('a').runtime, 'counter', 'a')
  await meshes.node('a').runtime.at(Counter, key).call('add', 1)
  meshes.kill('c')
  await meshes.node('a').runtime.at(Counter, key).call('note', 'x'.repeat(1_000_000))
  await restart(meshes, 'c')
  meshes.kill('a')
  const counter = meshes.node('b').runtime.at(Counter, key)
  t.equal(await counter.call('note', 'y'), 2)
  await counter.call('end')
  await restart(meshes, 'a')
  await until('its blocks to be deleted', () => [...'abc'].every(peer => rowsOn(meshes, peer).length === 0))
})

await t.test('all voters can leave in turn while actors are being called, and keep nothing', async t => {
  const meshes = await partitioned(t, 'abcdef')
  const keys = neighbours('x', 300)
  await meshes.node('a').runtime.at(Counter, 'x').call('get')
  const voters = meshes.node('a').runtime.voters({ actor: 'counter', key: 'x' })
  const { runtime } = meshes.node([...'abcdef'].find(peer => !voters.includes(peer))!)
  await Promise.all(keys.map((key, i) => runtime.at(Counter, key).call('add', i)))
  let added = 0
  for (const voter of voters) {
    let left = false
    const drained = meshes.node(voter).runtime.drain()
    void drained.then(() => (left = true))
    while (!left) {
      if ((await runtime.at(Counter, 'x').call('add', 1)) !== ++added) t.fail(`increment ${added} has another result`)
      await new Promise(resolve => setTimeout(resolve, 10))
    }
    await until('the old voter to delete its replicas', () => rowsOn(meshes, voter).length === 0)
    meshes.kill(voter)
  }
  t.same(
    await Promise.all(keys.map(key => runtime.at(Counter, key).call('get'))),
    keys.map((_, i) => i)
  )
})

await t.test('no acknowledged increment is lost while nodes are killed and cut off at random', async t => {
  const seed = 1
  t.comment(`seed ${seed}`)
  const random = createRng(seed)
  const peers = [...'abcde']
  const meshes = await partitioned(t, peers.join(''))
  const counts = Array.from({ length: 12 }, () => ({ acknowledged: 0, unknown: 0 }))
  let running = true
  const callers = counts.map(async (count, i) => {
    while (running) {
      try {
        const value = await meshes.node('a').runtime.at(Counter, `k${i}`).call('add', 1, { deadline: 1000 })
        if (value <= count.acknowledged++) t.fail(`k${i} is ${value} after ${count.acknowledged} increments`)
      } catch {
        count.unknown++
      }
      await new Promise(resolve => setTimeout(resolve, 20))
    }
  })
  const total = () => counts.reduce((sum, { acknowledged }) => sum + acknowledged, 0)
  for (let fault = 0; fault < 16; fault++) {
    const victim = peers[1 + random.int(4)]!
    const kill = random.int(2) === 0
    if (kill) meshes.kill(victim)
    else
      meshes.cut(
        [victim],
        peers.filter(peer => peer !== victim)
      )
    const before = total()
    await until('more increments', () => total() > before + 50)
    if (kill) await restart(meshes, victim)
    meshes.heal()
  }
  running = false
  await Promise.all(callers)
  for (const [i, { acknowledged, unknown }] of counts.entries()) {
    const value = await meshes.node('a').runtime.at(Counter, `k${i}`).call('get', null, { idempotent: true, deadline: 30_000 })
    t.ok(acknowledged > 0 && value >= acknowledged && value <= acknowledged + unknown, `k${i}: ${value} of ${acknowledged} + ${unknown}`)
  }
})

t.test('an owner that is cut off commits nothing, and its actors cannot call others', async t => {
  const meshes = await partitioned(t, 'abc')
  const [a, b] = meshes.runtimes
  const released = Promise.withResolvers<void>()
  const errors: unknown[] = []
  let waiting = false
  const Caller = actor('caller', {
    state: z.object({}),
    calls: {
      touch: () => {},
      late: async ({ at }) => {
        waiting = true
        await released.promise
        errors.push(
          await at(Counter, key)
            .call('add', 1000)
            .catch(error => error)
        )
      }
    }
  })
  for (const runtime of meshes.runtimes) runtime.register(Caller)
  const [key, caller] = [keyOn(a!, 'counter', 'a'), keyOn(a!, 'caller', 'a')]
  t.equal(await a!.at(Counter, key).call('add', 1), 1)
  const late = t.rejects(a!.at(Caller, caller).call('late', null, { deadline: 30_000 }), OutcomeUnknownError)
  await until('the turn', () => waiting)
  meshes.cut(['a'], ['b', 'c'])
  const lonely = t.rejects(a!.at(Counter, key).call('add', 10, { deadline: 30_000 }), OutcomeUnknownError)
  t.equal(await b!.at(Counter, key).call('get'), 1)
  await b!.at(Caller, caller).call('touch')
  await Promise.all([lonely, late])
  meshes.heal()
  released.resolve()
  await until('the call of the old activation', () => errors.length > 0)
  t.ok(errors[0] instanceof FencedError, `${errors[0]}`)
  meshes.kill('b')
  t.equal(await a!.at(Counter, key).call('get'), 1, 'the change that only one node stored does not come back')
})

t.test('a node that does not own the partition cannot change its actors', async t => {
  const meshes = await partitioned(t, 'abcd')
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'a'))
  await counter.call('add', 5)
  const [name, epoch] = [`counter/${counter.key}`, (await counter.call('epoch')) + 1]
  const { mesh } = meshes.node('d')
  for (const peer of 'abc') {
    for (const batch of [[[2, name, epoch, 1, 99, []]], [[1, name], 7], 'text'])
      mesh.notify(peer, '/gradmesh/actor-replicas/1.0.0', encodeValue(batch, 'batch'))
    const request = ['delete', { partition: partitionOf(name), epoch: 1, actors: [[name, epoch]] }]
    await t.rejects(mesh.request(peer, '/gradmesh/actor-partition/1.0.0', encodeValue(request, 'request')), /does not store epoch 1/)
  }
  await runtime.deactivate(Counter, counter.key)
  t.equal(await counter.call('get'), 5)
})

t.test('the timer of a passivated actor fires, also after its owner has died', async t => {
  const meshes = await partitioned(t, 'abc')
  const { runtime } = meshes.node('a')
  const keys = [keyOn(runtime, 'counter', 'a'), keyOn(runtime, 'counter', 'b')]
  for (const key of keys) await runtime.at(Counter, key).call('get')
  await runtime.at(Counter, keys[0]!).call('soon', 1000)
  await runtime.deactivate(Counter, keys[0]!)
  await runtime.at(Counter, keys[1]!).call('soon', 1000)
  meshes.kill('b')
  for (const key of keys) {
    // Reading the stored state does not activate the actor.
    const read = () => runtime.administration.getState({ actor: 'counter', key })
    await until('the timer', async () => (await read()).timers.length === 0)
    t.match(await read(), { state: { n: 100 } })
  }
})

t.test('stopping one of three nodes copies nothing, and stopping the next leaves all actors with the last', async t => {
  const meshes = await partitioned(t, 'abc')
  const [a, b, c] = meshes.runtimes
  const counter = a!.at(Counter, keyOn(a!, 'counter', 'c'))
  await counter.call('add', 1)
  await c!.drain()
  meshes.kill('c')
  t.equal(await counter.call('add', 1), 2)
  t.same(a!.voters(counter), ['a', 'b', 'c'])
  await b!.drain()
  meshes.kill('b')
  t.equal(await counter.call('add', 1), 3)
  t.same(a!.voters(counter), ['a'])
})

t.test('an erased actor leaves nothing behind, and a voter that missed the erasure does not bring it back', async t => {
  const meshes = await partitioned(t, 'abc')
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'a'))
  await counter.call('add', 5)
  await counter.call('soon', 3000)
  await until('all voters to have the actor and its timer', () => [...'abc'].every(peer => rowsOn(meshes, peer).length === 2))
  meshes.kill('c')
  await runtime.administration.erase(counter)
  await restart(meshes, 'c')
  t.match(await runtime.administration.getState({ actor: 'counter', key: 'never' }), { state: null })
  await until('all voters to delete both', () => [...'abc'].every(peer => rowsOn(meshes, peer).length === 0))
  t.equal(await counter.call('add', 2), 2)
})

t.test('calls that only read keys which do not exist leave no rows', async t => {
  const meshes = await partitioned(t, 'abc')
  const keys = Array.from({ length: 20 }, (_, i) => `missing${i}`)
  for (const key of keys) await meshes.node('a').runtime.at(Counter, key).call('get')
  for (const runtime of meshes.runtimes) for (const key of keys) await runtime.deactivate(Counter, key)
  await until('all voters to have no rows', () => [...'abc'].every(peer => rowsOn(meshes, peer).length === 0))
  t.equal(await meshes.node('b').runtime.at(Counter, keys[0]!).call('add', 2), 2)
})

t.test('a late wake does not create an erased actor again', async t => {
  const meshes = await partitioned(t, 'abc')
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'a'))
  await counter.call('add', 5)
  await runtime.administration.erase(counter)
  runtime.wake(`counter/${counter.key}`)
  await until('the actor to wake', () => runtime.active().some(({ epoch }) => epoch > 0))
  await runtime.deactivate(Counter, counter.key)
  await until('all voters to delete it', () => [...'abc'].every(peer => rowsOn(meshes, peer).length === 0))
  t.match(await runtime.administration.getState(counter), { state: null })
})

t.test('an owner whose disk has missed a change does not resume from its own replica', async t => {
  const meshes = await partitioned(t, 'abc')
  const { runtime, store } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'a'))
  const addAndPassivate = async () => {
    const sum = await counter.call('add', 1)
    await runtime.deactivate(Counter, counter.key)
    return sum
  }
  t.same([await addAndPassivate(), await addAndPassivate()], [1, 2])
  const { write } = store
  store.write = () => {
    throw new Error('the disk is full')
  }
  t.equal(await addAndPassivate(), 3)
  store.write = write
  t.same([await addAndPassivate(), await addAndPassivate()], [4, 5])
})

t.test('a dead voter is replaced, and a partition returns to the node that placement prefers', async t => {
  const meshes = await partitioned(t, 'abcd')
  const { runtime } = meshes.node('a')
  const counter = runtime.at(Counter, keyOn(runtime, 'counter', 'a'))
  const other = runtime.at(Counter, keyOn(runtime, 'counter', 'b'))
  await counter.call('add', 7)
  await other.call('add', 8)
  meshes.kill('b')
  await other.call('get')
  await restart(meshes, 'b')
  t.not(runtime.owner('counter', other.key), 'b')
  const dead = runtime.voters(counter).find(peer => peer > 'b')!
  meshes.kill(dead)
  const spare = [...'abcd'].find(peer => !runtime.voters(counter).includes(peer))!
  await until('the new voter to have the actor', () => rowsOn(meshes, spare).some(row => row.endsWith(`/r/${counter.key}`)))
  await until('the partition to return', () => runtime.owner('counter', other.key) === 'b')
  t.same([await counter.call('get'), await other.call('get')], [7, 8])
})

t.test('a forced recovery continues all partitions that lack the same nodes', async t => {
  const meshes = await partitioned(t, 'abc')
  const { runtime } = meshes.node('a')
  const [first, second] = [...'ab'].map(peer => runtime.at(Counter, keyOn(runtime, 'counter', peer)))
  await first!.call('add', 7)
  await second!.call('add', 8)
  await until('this node to have both', () => rowsOn(meshes, 'a').length === 2)
  await t.rejects(runtime.recover(first!, { force: true }), /needs no recovery/)
  for (const peer of 'bc') meshes.kill(peer)
  await t.rejects(second!.call('get', null, { deadline: 30_000 }), {
    name: NoQuorumError.name,
    message: `mesh recover counter/${second!.key}`
  })
  await t.rejects(runtime.recover(first!, { force: false }), { name: InvalidParametersError.name, message: /all partitions of counter/ })
  t.match(await runtime.recover(first!, { force: true }), { from: { seq: 1 }, missing: ['b', 'c'], survivors: [{ peer: 'a' }] })
  t.same([await first!.call('get'), await second!.call('get')], [7, 8])
})

t.test('a type that gains a run loop stays in its partitions, and the loop resumes on another node', async t => {
  const meshes = await Meshes.of(t, [...'abc'], () => ALWAYS)
  const Plain = actor('looping', { state: z.object({ n: z.number().default(0) }), calls: { set: ({ state }) => (state.n = 3) } })
  for (const runtime of meshes.runtimes) runtime.register(Plain)
  const key = keyOn(meshes.node('a').runtime, 'looping', 'b')
  await meshes.node('a').runtime.at(Plain, key).call('set')
  let begun = 0
  const Looping = looping(() => begun++)
  for (const peer of 'abc') meshes.kill(peer)
  for (const peer of 'abc') (await meshes.restart(peer, ALWAYS)).runtime.register(Looping)
  const { runtime } = meshes.node('a')
  t.equal(await runtime.at(Looping, key).call('get'), 3)
  meshes.kill('b')
  await until('the loop to resume without a call', () => begun === 2)
  await runtime.administration.erase({ actor: 'looping', key })
  await restart(meshes, 'b')
  await until('the erased actor to be deleted', () => [...'abc'].every(peer => rowsOn(meshes, peer).length === 0))
})
