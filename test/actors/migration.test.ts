// Tests how actors with their own ownership records move into partitions. test/faults/long/actors/actor-migration.test.ts does so with real nodes.
import t, { type Test } from 'tap'
import { decodeRecord } from '../../actors/fenced/epoch-codec.ts'
import { partitionOf } from '../../actors/fenced/index.ts'
import { MIGRATED, PROVISIONAL } from '../../actors/fenced/partitions/markers.ts'
import { keyOn, Meshes, until } from './meshes.ts'
import { Counter, looping } from './persistent-counter.ts'

// Most of these tests only wait for timers.
t.jobs = 8

const ALWAYS = { partitionFrom: 0 }

/** Creates nodes whose actors get their own records until the test calls `partition`, which stands for a mesh that has grown. */
async function growingMesh(t: Test, peers = 'abc') {
  let threshold = Number.POSITIVE_INFINITY
  // The nodes copy their options, so the threshold is an object that converts to its current value.
  const partitionFrom = { valueOf: () => threshold } as number
  const meshes = await Meshes.of(t, [...peers], () => ({ partitionFrom }))
  for (const runtime of meshes.runtimes) runtime.register(Counter)
  const partition = () => {
    threshold = 0
  }
  /** Returns a key whose partition will belong to `peer`. */
  const keyInPartitionOn = (peer: string): string => {
    partition()
    const key = keyOn(meshes.node('a').runtime, 'counter', peer)
    threshold = Number.POSITIVE_INFINITY
    return key
  }
  return { meshes, partition, keyInPartitionOn }
}

function recordOf(meshes: Meshes, peer: string, name: string) {
  const record = meshes.node(peer).mesh.records.get('actor-epoch', name)
  return record && decodeRecord(record.payload)
}

t.test('actors migrate with their state and timers once they are numerous, and callers do not notice', async t => {
  const { meshes, partition } = await growingMesh(t)
  const { runtime } = meshes.node('a')
  const keys = Array.from({ length: 30 }, (_, i) => `k${i}`)
  for (const [i, key] of keys.entries()) await runtime.at(Counter, key).call('add', i)
  const [busy, timed] = [runtime.at(Counter, 'busy'), runtime.at(Counter, 'timed')]
  await timed.call('soon', 3_600_000)
  const epoch = await busy.call('epoch')
  t.equal(epoch, 1, 'the actor has its own record')
  partition()
  let added = 0
  await until('all actors to migrate', async () => {
    if ((await busy.call('add', 1)) !== ++added) t.fail(`increment ${added} has another result`)
    return [...keys, 'busy', 'timed'].every(key => recordOf(meshes, 'a', `counter/${key}`)?.migrated)
  })
  t.ok((await busy.call('epoch')) > epoch)
  t.match(await runtime.administration.getState(timed), { timers: [{ name: 'later' }] })
  for (const key of keys) meshes.expire('actor-epoch', `counter/${key}`)
  await until('the old replicas to go', () => meshes.node('b').store.keysBetween('m/counter/k', 'm/counter/l').length === 0)
  for (const [i, key] of keys.entries()) t.equal(await runtime.at(Counter, key).call('get'), i)
})

// The copy is stored, the original is replaced by its marker, and the copy loses its mark.
for (const [step, marker, times] of [
  ['copied the state', PROVISIONAL, 1],
  ['retired the original', MIGRATED, 1],
  ['confirmed the copy', PROVISIONAL, 2]
] as const) {
  for (const remote of [false, true]) {
    t.test(`the state survives if the migrating node dies when it has ${step} on ${remote ? 'another node' : 'itself'}`, async t => {
      const { meshes, partition, keyInPartitionOn } = await growingMesh(t)
      const key = keyInPartitionOn('b')
      await meshes.node('a').runtime.at(Counter, key).call('add', 41)
      let killed = false
      const { store } = meshes.node(remote ? 'c' : 'b')
      const { write } = store
      let seen = 0
      store.write = changes => {
        const list = [...changes]
        write(list)
        if (killed || !list.some(([, value]) => value !== undefined && Buffer.from(value).includes(marker)) || ++seen < times) return
        killed = true
        meshes.kill('b')
      }
      partition()
      await until('the node to die', () => killed)
      const counter = meshes.node('a').runtime.at(Counter, key)
      t.equal(await counter.call('add', 1, { deadline: 30_000 }), 42)
      ;(await meshes.restart('b', ALWAYS)).runtime.register(Counter)
      await meshes.node(meshes.node('a').runtime.owner('counter', key)).runtime.deactivate(Counter, key)
      await until('the old record to be retired', () => recordOf(meshes, 'a', `counter/${key}`)?.migrated === true)
      t.equal(await meshes.node('b').runtime.at(Counter, key).call('get'), 42)
    })
  }
}

t.test("the owner of a partition finds an actor although it has not heard of that actor's record", async t => {
  const { meshes, partition, keyInPartitionOn } = await growingMesh(t, 'abcde')
  const { runtime } = meshes.node('a')
  const key = keyInPartitionOn('e')
  meshes.cut(['e'], [...'abcd'])
  await runtime.at(Counter, key).call('add', 5)
  meshes.expire('actor-epoch', `counter/${key}`)
  meshes.heal()
  partition()
  t.equal(await meshes.node('e').runtime.at(Counter, key).call('get'), 5)
})

t.test('a node that has not heard of a partition cannot create one of its actors a second time', async t => {
  const meshes = await Meshes.of(t, [...'abc'], peer => ({ partitionFrom: peer === 'c' ? 1000 : 0 }))
  for (const runtime of meshes.runtimes) runtime.register(Counter)
  const [a, , c] = meshes.runtimes
  const key = keyOn(c!, 'counter', 'c')
  meshes.cut(['c'], ['a', 'b'])
  await a!.at(Counter, key).call('add', 5)
  const partition = partitionOf(`counter/${key}`)
  const record = meshes.expire('actor-epoch', partition)!
  meshes.heal()
  const called = c!.at(Counter, key).call('add', 1, { deadline: 30_000 })
  await until('the node to try', () => meshes.node('a').store.get(`m/counter/${key}`) !== undefined)
  meshes.node('a').mesh.records.put('actor-epoch', partition, record.payload)
  t.equal(await called, 6)
})

t.test('only numerous types are partitioned, and actors with a run loop keep their own records', async t => {
  const meshes = await Meshes.of(t, ['a'], () => ({ partitionFrom: 10 }))
  const { runtime } = meshes.node('a')
  const Looping = looping(() => {})
  for (const type of [Counter, Looping]) runtime.register(type)
  for (let i = 0; i < 12; i++) await runtime.at(Looping, `k${i}`).call('get')
  for (let i = 0; i < 9; i++) t.equal(await runtime.at(Counter, `k${i}`).call('epoch'), 1)
  await runtime.at(Counter, 'k9').call('get')
  await until('the counters to migrate', () => recordOf(meshes, 'a', 'counter/k0')?.migrated === true)
  await runtime.at(Looping, 'new').call('get')
  for (const key of ['k0', 'new']) t.match(recordOf(meshes, 'a', `looping/${key}`), { epoch: 1, owner: 'a' })
})
