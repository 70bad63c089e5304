import { isDeepStrictEqual } from 'node:util'
import * as fc from 'fast-check'
import t from 'tap'
import { actor } from '../../../actors/index.ts'
import { decodePayload, encodePayload, LargePayload } from '../../../actors/payload.ts'
import { testSeed } from '../../seed.ts'
import { Meshes } from '../meshes.ts'

const MIB = 2 ** 20

t.test('any mix of large and small arrays is copied as structuredClone copies it', async t => {
  const type = fc.constantFrom<any>(Uint8Array, Uint8ClampedArray, Int16Array, Int32Array, Float32Array, Float64Array, BigInt64Array)
  const bytes = fc.constantFrom(0, 8, 16, 100_000, 262_136, 262_144, 400_000)
  const array = fc.tuple(type, bytes, fc.nat(100)).map(([Type, length, first]) => {
    const { buffer } = Buffer.alloc(length + 16, Uint8Array.of(first, 2, 3, 4, 5, 6, 7))
    return new Type(buffer, 8, length / Type.BYTES_PER_ELEMENT)
  })
  const property = fc.property(fc.array(array, { minLength: 3, maxLength: 8 }), arrays => {
    const value = { z: arrays[0], a: new Map([['k', arrays[1]]]), n: 2n ** 100n, rest: arrays.slice(1) }
    const expected = structuredClone(value)
    const payload = encodePayload(value, 'value')
    for (const { buffer } of arrays) new Uint8Array(buffer).fill(0)
    const copy = decodePayload(payload, 'value') as typeof value
    return isDeepStrictEqual(copy, expected) && copy.rest.every(item => item.byteLength === item.buffer.byteLength)
  })
  await t.resolves(fc.assert(property, { seed: testSeed(), numRuns: 50 }))
})

t.test('too much is refused, and so is a payload that lacks an array', async t => {
  t.throws(() => encodePayload(Array(1025).fill(new Uint8Array(MIB)), 'argument'), { name: 'TooLargeError', message: /may hold 1 GiB/ })
  t.throws(() => encodePayload({ text: 'x'.repeat(4 * MIB) }, 'argument'), { name: 'TooLargeError', message: /only typed arrays/ })
  const { body, segments } = encodePayload(new Uint8Array(MIB), 'value') as LargePayload
  t.throws(() => decodePayload(new LargePayload(body, segments.slice(0, 1)), 'value'), { name: 'MalformedError' })
})

async function recorder(t: Parameters<typeof Meshes.of>[0]) {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const seen: number[] = []
  const Recorder = actor('recorder', {
    calls: {
      echo(_, data: Uint8Array) {
        seen.push(data.length)
        return data
      },
      async *ends(_, data: Uint8Array) {
        yield* [data[0], data.at(-1)]
      }
    }
  })
  meshes.node('b').runtime.register(Recorder)
  return { meshes, seen, at: (node?: string) => meshes.node('a').runtime.at(Recorder, 'x', { node }) }
}

t.test('a small call does not overtake a large one, and a stream takes a large argument', async t => {
  const { seen, at } = await recorder(t)
  const inputs = [8 * MIB, 1, 4 * MIB, 2].map((size, i) => new Uint8Array(size).fill(i + 1))
  for (const handle of [at(), at('b')]) {
    t.ok(isDeepStrictEqual(await Promise.all(inputs.map(input => handle.call('echo', input))), inputs))
    t.same(seen.splice(0), [8 * MIB, 1, 4 * MIB, 2])
  }
  t.same(await Array.fromAsync(at().stream('ends', inputs[2]!)), [3, 3])
})

t.test('calls whose arrays are cut off are sent again in order, and executed once', async t => {
  const { meshes, seen, at } = await recorder(t)
  const { mesh } = meshes.node('b')
  const { stream } = mesh
  mesh.stream = async function* (...request) {
    mesh.stream = stream
    for await (const chunk of stream(...request)) {
      yield chunk
      meshes.cut(['a'], ['b'], false)
      setImmediate(() => meshes.heal())
    }
  }
  await Promise.all([8 * MIB, 1, 2].map(size => at().call('echo', new Uint8Array(size))))
  t.equal(mesh.stream, stream, 'the first transfer was cut')
  t.same(seen, [8 * MIB, 1, 2])
})

t.test('later calls never overwrite an array that a caller or an actor has kept', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const kept: Uint8Array[] = []
  const Keeper = actor('keeper', { calls: { keep: (_, data: Uint8Array) => kept[kept.push(data) - 1]! } })
  meshes.node('b').runtime.register(Keeper)
  const create = () => [1, 2, 3, 4, 5, 6].map(n => new Uint8Array(9 * MIB).fill(n))
  const [inputs, results] = [create(), [] as Uint8Array[]]
  for (const [i, [from, node]] of [['a'], ['a', 'b'], ['b']].entries()) {
    const handle = meshes.node(from!).runtime.at(Keeper, 'x', { node })
    results.push(...(await Promise.all(inputs.slice(2 * i, 2 * i + 2).map(input => handle.call('keep', input)))))
  }
  for (const arrays of [inputs, kept, results]) t.ok(isDeepStrictEqual(arrays, create()))
})
