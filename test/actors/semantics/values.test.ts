import { deepStrictEqual } from 'node:assert'
import { encode } from 'cborg'
import * as fc from 'fast-check'
import t from 'tap'
import { z } from 'zod'
import { encodeRecord } from '../../../actors/fenced/epoch-codec.ts'
import { cut, fold, open } from '../../../actors/fenced/snapshot.ts'
import { actor, call } from '../../../actors/index.ts'
import { encodeInOrder } from '../../../actors/ordered-cbor.ts'
import { encodePatch, fieldsOf, mergePatches, sameFields } from '../../../actors/state/index.ts'
import { patchBetween } from '../../../actors/state/patches.ts'
import { testMesh } from '../../../actors/testing/index.ts'
import { tagEncoders } from '../../../actors/value-tags.ts'
import { decodeValue, encodeCanonical } from '../../../actors/values.ts'
import { testSeed } from '../../seed.ts'
import { world } from './world.ts'

t.test('actors do not share the objects of a default, an initial state, a migration or an argument', async t => {
  const EMPTY = { items: [] as string[], weights: new Float32Array(1) }
  const order = z.custom<typeof EMPTY>()
  const states = {
    default: z.object({ order: order.default(EMPTY) }),
    initial: { schema: z.object({ order }), initial: () => ({ order: EMPTY }) },
    migration: { schema: z.object({ order }), version: 2, migrations: { 1: () => ({ order: EMPTY }) } }
  }
  for (const [source, state] of Object.entries(states)) {
    const Cart = actor('cart', {
      state,
      calls: {
        add: ({ state }: any) => [state.order.items.push('tea'), ++state.order.weights[0]],
        given: call(order.default(EMPTY), (_, given) => given.items.push('jam'))
      }
    })
    const { runtime } = await world(t, Cart)
    for (const key of ['one', 'two']) {
      const cart = runtime.at(Cart, key)
      if (source === 'migration') await runtime.administration.setState({ actor: 'cart', key }, { old: 1 }, { version: 1 })
      t.same([await cart.call('add'), await cart.call('given', undefined as never)], [[1, 1], 1], source)
    }
  }
})

t.test('keys keep their order in arguments, results and state', async t => {
  const Queue = actor('queue', {
    state: z.record(z.string(), z.any()),
    calls: {
      put({ state }, [name, value]: [string, unknown]) {
        delete state[name]
        state[name] = value
      },
      all: ({ state }) => state
    }
  })
  const { remote, passivate } = await world(t, Queue)
  const queue = remote(Queue)
  const row = { height: 1, width: -0, age: 3 }
  for (const name of ['train', 'download', 'test', 'train']) await queue.call('put', [name, row])
  await passivate(queue)
  const all = await queue.call('all')
  t.equal(JSON.stringify(all), JSON.stringify({ download: row, test: row, train: row }))
  deepStrictEqual(all.test, row)
})

t.test('patches and snapshots keep the order of fields', async () => {
  const fields = fc
    .shuffledSubarray(['sa', 'sb', 'sc', 'slarge', 'slarger'])
    .map(names => new Map(names.map(name => [name, new Uint8Array(name.length > 2 ? 70_000 : 1)])))
  const property = fc.property(fields, fields, fields, (first, second, third) => {
    const patch = mergePatches(patchBetween(first, { version: 1, fields: second }), patchBetween(second, { version: 1, fields: third }))
    const folded = fold(cut({ version: 1, fields: first }), [encodePatch(patch)])
    const sizes = (map: typeof third) => [...map].map(([name, bytes]) => [name, bytes.length])
    deepStrictEqual(sizes(open(folded, [])!.fields), sizes(third))
  })
  await fc.assert(property, { seed: testSeed() })
})

t.test('what is compared does not depend on the order of keys', async t => {
  const record = { voters: ['a'], sources: [], runs: false, owner: 'a', epoch: 1 }
  t.same(encodeRecord({ ...record, bootId: 'x' }), encode({ ...record, life: 'x', version: 1 }))
  t.ok(sameFields(fieldsOf({ row: { long: 1, a: 2 } }), new Map([['srow', encode({ long: 1, a: 2 })]])))
  t.notOk(sameFields(fieldsOf({ row: { long: 1, a: 2 } }), fieldsOf({ row: { long: 2, a: 1 } })))
})

t.test('values have the bytes that cborg gives them', async () => {
  const options = { typeEncoders: tagEncoders, mapSorter: undefined }
  const kinds = { withBigInt: true, withMap: true, withSet: true, withTypedArray: true, withNullPrototype: true, withSparseArray: true }
  const sizes = fc
    .constantFrom(23, 24, 255, 256, 65_535, 65_536, 70_000)
    .map(n => [n, n * 2 ** 16, 'é'.repeat(n), new Uint8Array(n).fill(7)])
  const values = fc.array(fc.oneof(fc.anything({ ...kinds, stringUnit: 'binary' }), fc.float(), sizes), { maxLength: 4 })
  await fc.assert(
    fc.property(values, value => Buffer.compare(encodeInOrder(value, options), encode(value, options)) === 0),
    { seed: testSeed(), numRuns: 300 }
  )
})

t.test('strings that are cut inside a character survive calls, passivations and snapshots', async t => {
  const Store = actor('store', {
    state: z.record(z.string(), z.any()),
    calls: { put: (context, state: object) => void Object.assign(context, { state }), all: ({ state }) => state }
  })
  const { remote, passivate } = await world(t, Store)
  const text = fc.string({ unit: fc.constantFrom('a', '한', '\ud83d', '\ud83e', '\ude00', '\ufffd', '\ufeff') })
  const property = fc.property(fc.array(text), async texts => {
    const pairs = texts.map((key): [string, string] => [key, key.repeat(9)])
    const state = { ...Object.fromEntries(pairs), nested: [Object.fromEntries(pairs), new Map(pairs), new Set(texts)] }
    await remote(Store).call('put', state)
    await passivate(remote(Store))
    deepStrictEqual(await remote(Store).call('all'), state)
    deepStrictEqual(decodeValue(encodeCanonical(state, 'state'), 'state'), state)
    const fields = fieldsOf(state)
    deepStrictEqual([...open(cut({ version: 1, fields }), [])!.fields.keys()], [...fields.keys()])
  })
  await fc.assert(property, { seed: testSeed(), numRuns: 30 })
})

t.test('a numeric key is its text on every node, and other keys are refused', async t => {
  const Named = actor('named', { calls: { key: ({ key }) => key } })
  const { runtime } = await world(t, Named)
  for (let key = 0; key < 8; key++) t.equal(await runtime.at(Named, key as never).call('key'), String(key))
  for (const key of [undefined, null, {}]) t.throws(() => runtime.at(Named, key as never), { exitCode: 2, message: /must be a string/ })
})

t.test('a state that is nested too deeply to load again is refused', async t => {
  const wrappers = {
    array: [1500, (inner: unknown) => [inner]],
    object: [1500, (inner: unknown) => ({ inner })],
    bare: [1500, (inner: unknown) => Object.assign(Object.create(null), { inner })],
    map: [750, (inner: unknown) => new Map([[0, inner]])],
    set: [750, (inner: unknown) => new Set([inner])]
  } as const
  const nested = ([kind, levels]: [keyof typeof wrappers, number]) => Array.from({ length: levels }).reduce(wrappers[kind][1], 0)
  const Chain = actor('chain', {
    state: z.object({ levels: z.number().optional(), chain: z.any().optional() }),
    calls: {
      store: ({ state }, shape: any) => void Object.assign(state, { levels: shape[1], chain: nested(shape) }),
      remind: ({ schedule }, shape: any) => schedule('later', { after: 1e9, call: 'levels', argument: nested(shape) }),
      levels: ({ state }) => state.levels
    }
  })
  const mesh = testMesh([Chain])
  t.teardown(() => mesh.close())
  for (const [kind, [most]] of Object.entries(wrappers)) {
    const chain = mesh.at(Chain, kind)
    await chain.call('store', [kind, most])
    for (const method of ['store', 'remind'] as const)
      for (const levels of [most + 1, 2750])
        await t.rejects(chain.call(method, [kind, levels]), { name: 'TooLargeError', message: /1500 levels/ })
    t.equal(await chain.call('levels'), most)
  }
})

t.test('a test mesh limits a string as a message between nodes does', async t => {
  const Text = actor('text', { calls: { make: (_, length: number) => 'x'.repeat(length), measure: (_, text: string) => text.length } })
  const mesh = testMesh([Text])
  t.teardown(() => mesh.close())
  await t.rejects(mesh.at(Text, 'a').call('make', 4e6), { name: 'TooLargeError' })
  await t.rejects(mesh.at(Text, 'a').call('measure', 'x'.repeat(4e6)), { name: 'TooLargeError' })
})
