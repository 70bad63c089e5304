import { deepStrictEqual } from 'node:assert'
import { runInNewContext } from 'node:vm'
import t from 'tap'
import { z } from 'zod'
import { actor } from '../../actors/index.ts'
import { openState } from '../../actors/state/open-state.ts'
import { fieldsOf } from '../../actors/state/state-tracker.ts'
import { decodeValue, encodeValue, isolate } from '../../actors/values.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { keyOn, Meshes } from './meshes.ts'

t.test('a value arrives unchanged', async t => {
  const values = [
    undefined,
    null,
    { a: undefined, b: [1.5, -2, 2 ** 60, Number.NaN, 'ä', true, null] },
    new Uint8Array([1, 2]),
    Object.assign(Object.create(null), { a: 1 }),
    runInNewContext('({ a: 1 })')
  ]
  for (const value of values) {
    t.same(decodeValue(encodeValue(value, 'value'), 'value'), value)
    t.same(isolate(value, 'value'), value)
  }
  t.same(decodeValue(encodeValue(Buffer.from([1, 2]), 'value'), 'value'), new Uint8Array([1, 2]))
})

const typed = {
  bigints: [0n, 5n, -1n, 2n ** 64n, -(2n ** 200n)],
  dates: [new Date(1_001), new Date(-1), new Date(8.64e15)],
  map: new Map([
    ['z', [1, [2]]],
    [1, new Set(['b', 'a'])],
    [{ key: 1 }, new Map()]
  ]),
  arrays: [Int8Array, Uint8ClampedArray, Int16Array, Uint16Array, Int32Array, Uint32Array].map(type => type.of(1, 2, 3).subarray(1)),
  floats: [Float32Array.of(0.1, Number.NaN, -0), Float64Array.of(0.1), new Float32Array(0)],
  wide: [BigInt64Array.of(-(2n ** 63n)), BigUint64Array.of(2n ** 64n - 1n)]
}

t.test('typed arrays, maps, sets, dates and bigints keep their type and their order', async t => {
  const copy = isolate(typed, 'value')
  t.doesNotThrow(() => deepStrictEqual(copy, typed))
  t.strictSame([...copy.map.keys()], ['z', 1, { key: 1 }])
  t.strictSame([...copy.map.get(1)], ['b', 'a'])
  t.equal(Buffer.from(encodeValue(Float32Array.of(1), 'value')).toString('hex'), 'd855440000803f', 'the encoding is that of RFC 8746')
  t.throws(() => encodeValue(new Date(Number.NaN), 'value'), { message: /invalid Date/ })
  const cycle = new Map()
  t.throws(() => encodeValue(cycle.set(1, cycle), 'value'), { message: /circular reference/ })
  for (const hex of ['d85543000000', 'd85501', 'c001', 'c26161', 'd901178101', 'd901026161', 'd9ffff01']) {
    t.throws(() => decodeValue(Buffer.from(hex, 'hex'), 'value'), { name: 'MalformedError' }, hex)
  }
})

t.test('typed values travel to another node, and changes to them in the state are kept or rolled back', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const Index = actor('index', {
    state: z.object({ vectors: z.map(z.string(), z.instanceof(Float32Array)).default(() => new Map()) }),
    calls: {
      echo: (_, value) => value,
      put: ({ state }, vector) => {
        state.vectors.set(`v${state.vectors.size}`, vector)
        if (vector.length === 0) throw new Error('the vector is empty')
        return state.vectors
      }
    }
  })
  for (const runtime of meshes.runtimes) runtime.register(Index)
  const [a] = meshes.runtimes
  const index = a.at(Index, keyOn(a, 'index', 'b'))
  deepStrictEqual(await index.call('echo', typed), typed)
  await index.call('put', Float32Array.of(1))
  await t.rejects(index.call('put', new Float32Array(0)), { message: /the vector is empty/ })
  t.strictSame(
    [...(await index.call('put', Float32Array.of(2)))],
    [
      ['v0', Float32Array.of(1)],
      ['v1', Float32Array.of(2)]
    ]
  )
})

t.test('stored fields that the schema does not know survive inside a map or a set', async t => {
  const item = z.object({ known: z.number() })
  const state = { map: new Map([['k', { known: 1, old: 2 }]]), set: new Set([{ known: 3, old: 4 }]) }
  const schema = z.object({ map: z.map(z.string(), item), set: z.set(item) })
  const opened = await openState(schema, { name: 'a', key: 'b' }, { version: 1, fields: fieldsOf(state) }, run => run())
  deepStrictEqual(opened.state, state)
  t.strictSame(opened.unknownPaths, ['map.k.old', 'set.0.old'])
})

t.test('a value that would not survive serialization is refused, at any depth', async t => {
  class Point {
    x = 1
  }
  const types = [new Point(), new ArrayBuffer(4), new DataView(new ArrayBuffer(4)), /a/, new WeakMap(), () => 1]
  for (const value of types) {
    for (const held of [value, [value], { a: { b: value } }, new Set([value]), new Map([[value, 1]])]) {
      t.throws(() => encodeValue(held, 'value'), {
        name: 'InvalidParametersError',
        message: /value is not serializable \(unsupported type: /
      })
      t.throws(() => isolate(held, 'value'), InvalidParametersError)
    }
  }
  t.throws(() => encodeValue(new Point(), 'value'), { message: /Point/ })
})

t.test('an omitted argument takes its default and a method may return nothing, locally and remotely', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const Adder = actor('adder', {
    create: () => ({ n: 0 }),
    calls: {
      add: ({ state }, by: number | undefined = 1) => {
        state.n += by
        return state.n
      },
      find: (_, name: string): string | undefined => (name === 'there' ? name : undefined)
    }
  })
  for (const r of meshes.runtimes) r.register(Adder)
  const [a] = meshes.runtimes
  for (const node of ['a', 'b']) {
    const adder = a!.at(Adder, keyOn(a!, 'adder', node))
    t.equal(await adder.call('add'), 1)
    t.equal(await adder.call('add', 2), 3)
    t.equal(await adder.call('find', 'absent'), undefined)
  }
})

t.test('a state that could not be loaded again is refused when it is created', async t => {
  const [a] = (await Meshes.of(t, ['a'])).runtimes
  const types = [
    actor('field', { state: z.object({ m: z.instanceof(RegExp).default(() => /a/) }), calls: { get: () => 1 } }),
    actor('whole', { state: { schema: z.instanceof(RegExp), initial: () => /a/ }, calls: { get: () => 1 } })
  ]
  for (const type of types) {
    a!.register(type)
    await t.rejects(a!.at(type, 'x').call('get'), { name: 'ActorError', message: /is not serializable \(unsupported type: RegExp\)/ })
  }
})
