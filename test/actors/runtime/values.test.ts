import { runInNewContext } from 'node:vm'
import t from 'tap'
import { z } from 'zod'
import { actor } from '../../../actors/runtime/index.ts'
import { decodeValue, encodeValue, isolate } from '../../../actors/runtime/values.ts'
import { InvalidParametersError } from '../../../common/index.ts'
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

t.test('a value that would not survive serialization is refused, at any depth', async t => {
  class Point {
    x = 1
  }
  const types = [new Map(), new Set(), new Date(), 5n, new Point(), new ArrayBuffer(4), new DataView(new ArrayBuffer(4)), () => 1]
  const arrays = [Int8Array, Uint8ClampedArray, Int16Array, Uint16Array, Int32Array, Uint32Array, Float32Array, Float64Array]
  for (const value of [...types, ...arrays.map(A => new A(2)), new BigInt64Array(2), new BigUint64Array(2)]) {
    for (const held of [value, [value], { a: { b: value } }]) {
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
    actor('field', { state: z.object({ m: z.map(z.string(), z.number()).default(() => new Map()) }), calls: { get: () => 1 } }),
    actor('whole', { state: { schema: z.map(z.string(), z.number()), initial: () => new Map([['a', 1]]) }, calls: { get: () => 1 } })
  ]
  for (const type of types) {
    a!.register(type)
    await t.rejects(a!.at(type, 'x').call('get'), { name: 'ActorError', message: /is not serializable \(unsupported type: Map\)/ })
  }
})
