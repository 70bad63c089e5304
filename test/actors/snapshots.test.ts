// runs long

import * as fc from 'fast-check'
import t from 'tap'
import { z } from 'zod'
import { cut, fold, open } from '../../actors/fenced/snapshot.ts'
import { actor } from '../../actors/index.ts'
import { applyPatch, encodePatch, type PersistentState, StateTracker } from '../../actors/state/index.ts'
import { MAX_CONTROL_MESSAGE, TooLargeError } from '../../common/index.ts'
import { testSeed } from '../seed.ts'
import { keyOn, Meshes } from './meshes.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

const value = fc.oneof(
  fc.uint8Array({ maxLength: 100 }),
  fc.nat(400_000).map(n => new Uint8Array(n).fill(n))
)
const fields = fc.array(fc.tuple(fc.string(), value), { maxLength: 12 })

t.test('a snapshot and its changes reproduce the state, in blocks of bounded size', async t => {
  await fc.assert(
    fc.property(fields, fields, fc.array(fc.string(), { maxLength: 3 }), (first, set, del) => {
      const state: PersistentState = { version: 2, fields: new Map(first) }
      const base = cut(state)
      const patch = { version: 3, set, del }
      applyPatch(state, patch)
      const folded = fold(base, [encodePatch(patch)])
      const same = (a: PersistentState | undefined) =>
        a?.version === 3 &&
        a.fields.size === state.fields.size &&
        [...state.fields].every(([n, b]) => Buffer.compare(a.fields.get(n)!, b) === 0)
      return same(open(folded, [])) && folded.every(b => b.bytes.length <= 256 * 1024)
    }),
    { seed, numRuns: 60 }
  )
  t.pass()
})

t.test('a change does not touch the blocks of other fields', async t => {
  const state: PersistentState = { version: 1, fields: new Map() }
  for (let i = 0; i < 1000; i++) state.fields.set(`s${i}`, new Uint8Array(1000).fill(i))
  state.fields.set('sbig', new Uint8Array(1e6))
  const before = new Set(cut(state).map(b => b.cid))
  state.fields.set('s7', new Uint8Array(900))
  const fresh = cut(state).filter(b => !before.has(b.cid))
  t.equal(fresh.length, 1, `of ${before.size}`)
})

t.test('a state over the limit is refused before it is persisted', async t => {
  const part = new Uint8Array(20 * 1024 * 1024)
  t.throws(() => new StateTracker(1, undefined, {}).changes({ a: part, b: part }), TooLargeError)
})

t.test('a state larger than a message follows its voters, and unchanged blocks are not sent again', async t => {
  const Doc = actor('doc', {
    state: z.record(z.string(), z.instanceof(Uint8Array)),
    calls: {
      put: ({ state }, { name, size }: { name: string; size: number }) => {
        // All blocks differ, because identical ones would be sent only once.
        state[name] = new Uint8Array(Uint32Array.from({ length: size / 4 }, (_, i) => i * name.charCodeAt(name.length - 1)).buffer)
      },
      sizes: ({ state }) => Object.entries(state).map(([name, bytes]) => `${name} ${bytes.length}`)
    }
  })
  const meshes = await Meshes.of(t, ['a', 'b', 'c'])
  let travelled = 0
  for (const peer of ['a', 'b', 'c']) {
    const { mesh, runtime } = meshes.node(peer)
    const { stream } = mesh
    mesh.stream = async function* (...args) {
      for await (const item of stream(...args)) {
        travelled += item.length
        yield item
      }
    }
    runtime.register(Doc)
  }
  const { runtime } = meshes.node('a')
  const doc = runtime.at(Doc, keyOn(runtime, 'doc', 'b'))
  const sizes = [3.5e6, 2.5e6]
  for (const [i, size] of sizes.entries()) await doc.call('put', { name: `part ${i}`, size })
  const whole = sizes[0]! + sizes[1]!
  t.ok(whole > MAX_CONTROL_MESSAGE)
  await doc.call('put', { name: 'small', size: 300_000 })
  meshes.kill('b')
  const all = ['part 0 3500000', 'part 1 2500000', 'small 300000']
  t.same(await doc.call('sizes'), all)
  t.ok(travelled < 4 * whole, `${travelled} bytes to two nodes, which all of it each time would pass`)
  for (const peer of ['a', 'c']) meshes.kill(peer)
  for (const peer of ['a', 'b', 'c']) (await meshes.restart(peer)).runtime.register(Doc)
  t.same(await meshes.node('a').runtime.at(Doc, doc.key).call('sizes'), all, 'and read back from the disks')
})

t.test('a soft actor with a large state can move too', async t => {
  const Heap = actor('heap', {
    identity: 'soft',
    state: z.record(z.string(), z.instanceof(Uint8Array)),
    calls: {
      grow: ({ state }, size: number) => {
        state['heap'] = new Uint8Array(size)
      },
      size: ({ state }) => state['heap']?.length ?? 0
    }
  })
  const meshes = await Meshes.of(t, ['a', 'b'])
  for (const r of meshes.runtimes) r.register(Heap)
  const { runtime } = meshes.node('a')
  const heap = runtime.at(Heap, keyOn(runtime, 'heap', 'b'))
  await heap.call('grow', 5e6)
  await meshes.node('b').runtime.drain()
  meshes.kill('b')
  t.equal(await heap.call('size'), 5e6)
})
