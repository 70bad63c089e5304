import { mkdir, readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import * as fc from 'fast-check'
import t from 'tap'
import { MalformedError } from '../../../common/index.ts'
import { readSafetensors, writeSafetensors } from '../../../training/checkpoint/safetensors.ts'
import { testSeed } from '../../seed.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

const folder = t.testdir()
const path = join(folder, 'x.safetensors')

t.test('any tensors are read back bit for bit', async t => {
  const shape = fc.array(fc.integer({ min: 0, max: 4 }), { maxLength: 3 })
  const tensors = fc.uniqueArray(fc.tuple(fc.string({ minLength: 1, maxLength: 12 }), shape), { selector: ([name]) => name, maxLength: 5 })
  await fc.assert(
    fc.property(tensors, fc.string({ maxLength: 20 }), async (drawn, note) => {
      const written = drawn
        .filter(([name]) => name !== '__metadata__' && name !== '__proto__')
        .map(([name, shape]) => ({
          name,
          shape,
          data: Float32Array.from({ length: shape.reduce((a, b) => a * b, 1) }, (_, i) => Math.fround(i * 1.1))
        }))
      await writeSafetensors(path, written, { note })
      const { tensors, metadata } = await readSafetensors(path)
      t.equal(metadata['note'], note)
      t.same([...tensors.keys()].sort(), written.map(w => w.name).sort())
      for (const w of written) t.same(tensors.get(w.name), w)
      t.equal((await readFile(path)).readUInt32LE(0) % 8, 0, 'the data begins at a multiple of 8')
    }),
    { seed, numRuns: 40 }
  )
})

t.test('a tensor named by a quote keeps its name after one named by a backslash', async t => {
  for (const name of ['\\', '"']) {
    await writeSafetensors(path, [{ name, shape: [1], data: Float32Array.of(1) }], { note: '' })
    t.same([...(await readSafetensors(path)).tensors.keys()], [name])
  }
})

t.test('a file that cannot be written leaves nothing behind', async t => {
  const taken = join(folder, 'taken')
  await mkdir(taken)
  await t.rejects(writeSafetensors(taken, [{ name: 'w', shape: [1], data: Float32Array.of(1) }]))
  t.same(
    (await readdir(folder)).filter(name => name.endsWith('.part')),
    []
  )
})

t.test('a damaged file is refused by name, without allocating the size that it claims', async t => {
  await writeSafetensors(path, [{ name: 'w', shape: [4], data: Float32Array.of(1, 2, 3, 4) }])
  const good = await readFile(path)
  await fc.assert(
    fc.property(fc.nat(good.length - 1), fc.integer({ min: 1, max: 255 }), fc.boolean(), async (at, x, cut) => {
      const bytes = cut ? good.subarray(0, at) : Buffer.from(good.map((b, i) => (i === at ? b ^ x : b)))
      await writeFile(path, bytes)
      try {
        await readSafetensors(path)
      } catch (error) {
        if (!(error instanceof MalformedError)) throw error
        t.ok(error.message.startsWith(path))
      }
    }),
    { seed, numRuns: 150 }
  )
  const header = (json: string) => {
    const length = Buffer.alloc(8)
    length.writeBigUInt64LE(BigInt(json.length))
    return Buffer.concat([length, Buffer.from(json)])
  }
  for (const bytes of [
    Buffer.alloc(0),
    Buffer.alloc(8, 255),
    header('[]'),
    header('{'),
    header('{"w":null}'),
    header('{"w":{"dtype":"F16","shape":[1],"data_offsets":[0,2]}}'),
    header('{"w":{"dtype":"F32","shape":[1000000000000],"data_offsets":[0,4000000000000]}}'),
    header('{"w":{"dtype":"F32","shape":[-1],"data_offsets":[4,0]}}'),
    header('{"w":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}')
  ]) {
    await writeFile(path, bytes)
    await t.rejects(readSafetensors(path), MalformedError)
  }
})
