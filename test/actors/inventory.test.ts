// runs long
// Tests listing, exporting and importing the actors of a mesh.
import t, { type Test } from 'tap'
import { z } from 'zod'
import { partitionOf } from '../../actors/fenced/index.ts'
import { actor, type ExportedActor, type Runtime } from '../../actors/index.ts'
import { decodeEntry, encodeEntry } from '../../actors/inventory/index.ts'
import { compareUtf8, firstSorted } from '../../actors/inventory/pages-core.ts'
import { AbortedError, AdmissionError, InvalidParametersError, NoQuorumError, NotFoundError } from '../../common/index.ts'
import { keyOn, Meshes, until } from './meshes.ts'
import { Counter, looping } from './persistent-counter.ts'

const DESIGNS = { record: { partitionFrom: 1000 }, partition: { partitionFrom: 0 } }

const Cache = actor('cache', {
  identity: 'soft',
  state: z.object({ n: z.number().default(0) }),
  calls: { add: ({ state }, by: number) => (state.n += by) }
})

async function start(t: Test, init: { partitionFrom: number }, types: Parameters<Runtime['register']>[0][] = [Counter]) {
  const meshes = await Meshes.of(t, [...'abc'], () => init)
  for (const runtime of meshes.runtimes) for (const type of types) runtime.register(type)
  return { meshes, runtime: meshes.node('a').runtime }
}

async function exported(runtime: Runtime, prefix?: string): Promise<ExportedActor[]> {
  return (await Array.fromAsync(runtime.inventory.export({ prefix }))).map(decodeEntry)
}

async function counts(runtime: Runtime): Promise<Record<string, number>> {
  return Object.fromEntries((await exported(runtime)).map(({ address, state }) => [address, (state as { n: number }).n]))
}

async function listed(runtime: Runtime, prefix: string, limit: number): Promise<string[]> {
  const addresses: string[] = []
  for (let after: string | null = ''; after !== null;) {
    const page = await runtime.inventory.list({ prefix, after, limit })
    addresses.push(...page.actors.map(({ address }) => address))
    after = page.next
  }
  return addresses
}

const counter = (key: string, n: number, storage?: string) =>
  encodeEntry({ address: `counter/${key}`, version: 1, state: { n, log: [] }, storage })

for (const [storage, init] of Object.entries(DESIGNS)) {
  await t.test(`${storage}: pages list every actor once, in order, whether it is active or not`, async t => {
    const { meshes, runtime } = await start(t, init)
    const keys = ['k', 'j', 'l', 'k/x', 'ké', ...Array.from({ length: 40 }, (_, i) => `k${i}`)]
    await Promise.all([...keys, 'k-erased'].map(key => runtime.at(Counter, key).call('add', 1)))
    await runtime.administration.erase({ actor: 'counter', key: 'k-erased' })
    for (const node of meshes.runtimes) for (const key of keys.slice(10)) await node.deactivate(Counter, key)
    const all = keys.map(key => `counter/${key}`).sort()
    t.same(await listed(runtime, '', 7), all)
    t.same(await listed(runtime, 'count', 45), all)
    t.same(await listed(runtime, 'counter/k', 20), all.slice(1, -1))
    t.same(await listed(runtime, 'counters', 5), [])
    t.same(await runtime.inventory.list({ limit: 1 }), { actors: [{ address: 'counter/j', storage }], next: 'counter/j' })
    t.same(await runtime.inventory.list({ after: 'd' }), { actors: [], next: null })
  })

  await t.test(`${storage}: an export has what a voter missed, and fails without a majority`, async t => {
    const { meshes, runtime } = await start(t, init)
    const [changed, erased] = [keyOn(runtime, 'counter', 'a'), keyOn(runtime, 'counter', 'b')]
    for (const key of [changed, erased]) await runtime.at(Counter, key).call('add', 1)
    meshes.cut(['a', 'b'], ['c'], false)
    await runtime.at(Counter, changed).call('add', 100)
    await runtime.administration.erase({ actor: 'counter', key: erased })
    meshes.kill('a')
    meshes.heal()
    const stale = meshes.node('c').runtime
    t.same(await counts(stale), { [`counter/${changed}`]: 101 })
    meshes.kill('b')
    await t.rejects(counts(stale), { name: NoQuorumError.name, message: /start or reconnect a, b/ })
  })

  await t.test(`${storage}: states, timers and large states reach another mesh that has no code yet`, async t => {
    const { runtime } = await start(t, init)
    await Promise.all(Array.from({ length: 30 }, (_, i) => runtime.at(Counter, `k${i}`).call('add', i + 1)))
    await runtime.at(Counter, 'k1').call('note', 'x'.repeat(1_000_000))
    await runtime.at(Counter, 'k2').call('soon', 3_600_000)
    const actors = await exported(runtime)
    t.equal(actors.length, 30)
    const [timer] = actors.find(({ address }) => address === 'counter/k2')!.timers!
    t.match(timer, { name: 'later', call: 'add', argument: 100 })
    timer!.due = Date.now()
    const other = await start(t, DESIGNS.record, [])
    t.same(await other.runtime.inventory.import(actors.map(encodeEntry)), { written: 30, unchanged: 0, kept: [], withoutCode: [] })
    t.match(await other.runtime.inventory.import(actors.map(encodeEntry)), { written: 0, unchanged: 30 })
    t.strictSame(await exported(other.runtime), actors)
    other.meshes.kill('a')
    for (const peer of 'bc') other.meshes.node(peer).runtime.register(Counter)
    const survivor = other.meshes.node('b').runtime
    await until('the timer to fire', async () => (await counts(survivor))['counter/k2'] === 103)
    t.equal(await survivor.at(Counter, 'k1').call('note', 'y'), 2)
  })

  await t.test(`${storage}: an import keeps an existing state unless it is told to replace it`, async t => {
    const { runtime } = await start(t, init)
    const key = keyOn(runtime, 'counter', 'b')
    await runtime.at(Counter, key).call('add', 5)
    await runtime.at(Counter, key).call('soon', 3_600_000)
    const large = encodeEntry({ address: `counter/${key}`, version: 1, state: { n: 7, log: ['x'.repeat(5_000_000)] } })
    t.same(await runtime.inventory.import([large, counter('new', 1)]), { written: 1, unchanged: 0, kept: [large.address], withoutCode: [] })
    t.equal(await runtime.at(Counter, key).call('get'), 5)
    await t.rejects(runtime.inventory.import([counter('twice', 1), counter('twice', 2)]), /counter\/twice occurs twice/)
    t.match(await runtime.inventory.import([large], { replace: true }), { written: 1 })
    t.equal(await runtime.at(Counter, key).call('get'), 7)
    t.same((await runtime.administration.getState({ actor: 'counter', key })).timers, [])
  })
}

await t.test('an export misses no actor while they are written and migrate into partitions', async t => {
  const { meshes, runtime } = await start(t, { partitionFrom: 40 })
  const acknowledged = new Map<string, number>()
  const add = async (key: string) => acknowledged.set(`counter/${key}`, await runtime.at(Counter, key).call('add', 1))
  await Promise.all(Array.from({ length: 60 }, (_, i) => add(`k${i}`)))
  let round = 0
  await until('all actors to be migrated', async () => {
    const before = [...acknowledged]
    const [found] = await Promise.all([counts(meshes.node('b').runtime), add(`k${round++ % 60}`)])
    const lost = before.filter(([address, n]) => !(found[address]! >= n))
    if (lost.length > 0) throw new Error(`the export lacks ${lost.join(' ')}`)
    return (await runtime.inventory.list()).actors.every(({ storage }) => storage === 'partition')
  })
  t.same(await counts(runtime), Object.fromEntries(acknowledged))
})

await t.test('many actors are imported with one epoch for each partition, and exported in pages through the death of a node', async t => {
  const { meshes, runtime } = await start(t, DESIGNS.record)
  const keys: string[] = []
  for (let i = 0; keys.length < 600; i++) if (/#[01]$/.test(partitionOf(`counter/k${i}`))) keys.push(`k${i}`)
  await runtime.inventory.import(keys.map((key, i) => counter(key, i, 'partition')))
  t.equal(meshes.node('a').mesh.records.list('actor-epoch').length, 2)
  const found: string[] = []
  for await (const { address } of runtime.inventory.export()) if (found.push(address) === 1) meshes.kill('b')
  t.same(found, keys.map(key => `counter/${key}`).sort())
})

await t.test('a partition whose next epoch was promised but never decided is still exported', async t => {
  const { meshes, runtime } = await start(t, DESIGNS.partition)
  await runtime.at(Counter, 'k').call('add', 3)
  const abandoned = meshes.node('b').mesh.agreement.propose(`actor/${partitionOf('counter/k')}/2`, {
    voters: [...'abc'],
    choose: () => {
      throw new Error('the proposer gives up')
    }
  })
  await t.rejects(abandoned, /gives up/)
  t.same(await counts(runtime), { 'counter/k': 3 })
})

await t.test('soft actors and run loops are exported, and the actors of the nodes themselves are not', async t => {
  let loops = 0
  const types = [Cache, looping(() => loops++)]
  const [{ meshes, runtime }, other] = [await start(t, DESIGNS.record, types), await start(t, DESIGNS.record, types)]
  for (const node of meshes.runtimes) node.register(Counter, { everywhere: true })
  await runtime.at(Counter, 'own').call('add', 1)
  await runtime.at(types[1] as ReturnType<typeof looping>, 'x').call('get')
  for (const key of 'pqrs') await runtime.at(Cache, key).call('add', 2)
  for (const node of meshes.runtimes) await node.deactivate(Cache, 'p')
  t.same(await listed(runtime, '', 2), ['cache/p', 'cache/q', 'cache/r', 'cache/s', 'looping/x'])
  const actors = await exported(runtime)
  t.match(actors, [{ storage: 'memory', state: { n: 2 } }, {}, {}, {}, { storage: 'record', runs: true }])
  const result = await other.runtime.inventory.import([...actors.map(encodeEntry), counter('typo', 1)])
  t.same(result, { written: 5, unchanged: 0, kept: [], withoutCode: ['counter/typo'] })
  t.equal(await other.runtime.at(Cache, 'p').call('add', 1), 3)
  await until('the imported loop to start', () => loops === 2)
  await t.rejects(runtime.inventory.import([counter('own', 9)]), AdmissionError)
})

await t.test('invalid input, an abort and a node that is stopping are reported', async t => {
  const { meshes, runtime } = await start(t, DESIGNS.record)
  await t.rejects(runtime.inventory.list({ limit: 0 }), InvalidParametersError)
  await t.rejects(runtime.inventory.list({ prefix: '\ud800' }), InvalidParametersError)
  await t.rejects(runtime.inventory.list({ signal: AbortSignal.abort() }), AbortedError)
  t.throws(() => encodeEntry({ address: 'counter/a', version: 1, stat: {} }), { message: /invalid actor.*stat/ })
  t.throws(() => encodeEntry({ address: 'counter', version: 1 }), InvalidParametersError)
  meshes.node('c').runtime.inventory.close()
  await t.rejects(meshes.node('c').runtime.inventory.list(), { name: 'UnreachableError', message: /this node is stopping/ })
  await t.rejects(meshes.node('a').mesh.request('c', '/gradmesh/actor-inventory/1.0.0', new Uint8Array()), NotFoundError)
})

await t.test('addresses are ordered as the database orders them', async t => {
  const texts = ['b', 'a😀', 'a\uffff', 'a😁', 'a', 'ab', 'a-', 'aé']
  const expected = texts.toSorted((a, b) => Buffer.compare(Buffer.from(a), Buffer.from(b)))
  t.same(texts.toSorted(compareUtf8), expected)
  t.same(firstSorted(texts, 2), expected.slice(0, 2))
})
