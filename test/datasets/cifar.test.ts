import { readFile, truncate, writeFile } from 'node:fs/promises'
import path from 'node:path'
import * as fc from 'fast-check'
import t from 'tap'
import { AbortedError, MalformedError } from '../../common/index.ts'
import { COLOUR_SCALE, openDataset } from '../../datasets/index.ts'
import { testSeed } from '../seed.ts'
import { writeCifarFolder } from './fixtures.ts'
import { pickledBatch } from './image-fixtures.ts'

const seed = testSeed()
t.comment('seed', seed)

t.test('every record is read, with the channel means subtracted', async t => {
  const folder = await writeCifarFolder(path.join(t.testdir(), 'set'), 300, seed)
  const dataset = await openDataset(`cifar:${folder}`)
  t.strictSame(dataset.shape, [3, 32, 32])
  t.match(dataset.fingerprint, { count: 1500, testCount: 300, classes: 10 })

  const names = [1, 2, 3, 4, 5].map(i => `data_batch_${i}.bin`)
  const bytes = Buffer.concat(await Promise.all(names.map(name => readFile(path.join(folder, name)))))
  const mean = [0, 1, 2].map(c => {
    let sum = 0
    for (let r = 0; r < 1500; r++) for (let i = 0; i < 1024; i++) sum += bytes[r * 3073 + 1 + c * 1024 + i]!
    return sum / (1500 * 1024)
  })
  const into = new Float32Array(3072)
  const labels = new Int32Array(1)
  await fc.assert(
    fc.property(fc.nat(1499), fc.nat(3071), (id, i) => {
      dataset.train.read([id], into, labels)
      return labels[0] === bytes[id * 3073] && into[i] === Math.fround((bytes[id * 3073 + 1 + i]! - mean[i >> 10]!) * COLOUR_SCALE)
    }),
    { seed }
  )
})

t.test('a changed byte changes the digest', async t => {
  const folder = await writeCifarFolder(path.join(t.testdir(), 'set'), 3)
  const before = (await openDataset(`cifar:${folder}`)).fingerprint.digest
  const name = path.join(folder, 'test_batch.bin')
  const bytes = await readFile(name)
  bytes[5000] = bytes[5000]! ^ 1
  await writeFile(name, bytes)
  t.not((await openDataset(`cifar:${folder}`)).fingerprint.digest, before)
})

t.test('truncated CIFAR-10 files are rejected', async t => {
  const folder = await writeCifarFolder(path.join(t.testdir(), 'set'))
  const name = path.join(folder, 'data_batch_3.bin')
  const good = await readFile(name)
  await fc.assert(
    fc.property(fc.integer({ min: 0, max: good.length - 1 }), async length => {
      await truncate(name, length)
      const found = await openDataset(`cifar:${folder}`).catch(error => error)
      await writeFile(name, good)
      if (length > 0 && length % 3073 === 0) return found.train.count === 48 + length / 3073
      t.ok(found instanceof MalformedError)
      t.match(found.message, /data_batch_3\.bin: is (empty|truncated)/)
      return true
    }),
    { seed, numRuns: 30 }
  )
  await truncate(name, 10_000)
  await t.rejects(openDataset(`cifar:${folder}`), { message: /expected 12292 bytes \(records of 3073\), found 10000/ })
})

t.test('a label greater than 9 is reported with its index', async t => {
  const folder = await writeCifarFolder(path.join(t.testdir(), 'set'))
  const name = path.join(folder, 'data_batch_2.bin')
  const bytes = await readFile(name)
  bytes[7 * 3073] = 10
  await writeFile(name, bytes)
  await t.rejects(openDataset(`cifar:${folder}`), {
    name: 'MalformedError',
    message: /data_batch_2\.bin, image 7: its label is 10, outside the range 0 to 9/
  })
})

t.test('an oversized file is rejected by its size alone', async t => {
  const folder = await writeCifarFolder(path.join(t.testdir(), 'set'), 1)
  await truncate(path.join(folder, 'data_batch_1.bin'), 3073 * 2_000_000)
  await t.rejects(openDataset(`cifar:${folder}`), { name: 'TooLargeError', message: /2000000 images exceed the limit/ })
})

t.test('reading can be aborted', async t => {
  const folder = await writeCifarFolder(path.join(t.testdir(), 'set'))
  const abort = new AbortController()
  await t.rejects(openDataset(`cifar:${folder}`, { signal: abort.signal, onProgress: () => abort.abort() }), AbortedError)
})

t.test('the binary and the Python version of CIFAR-10 are recognized, and give the same samples', async t => {
  const root = t.testdir({ python: { 'cifar-10-batches-py': {} } })
  const binary = await writeCifarFolder(path.join(root, 'binary'), 3)
  const names = 'abcdefghij'.split('')
  await writeFile(path.join(binary, 'batches.meta.txt'), `${names.join('\n')}\n\n`)
  for (const name of [1, 2, 3, 4, 5].map(i => `data_batch_${i}`).concat('test_batch')) {
    const bytes = await readFile(path.join(binary, `${name}.bin`))
    const batch = pickledBatch(
      bytes.filter((_, i) => i % 3073 > 0),
      [...bytes.filter((_, i) => i % 3073 === 0)]
    )
    await writeFile(path.join(root, 'python', 'cifar-10-batches-py', name), batch)
  }
  const classic = await openDataset(`cifar:${binary}`)
  t.strictSame(classic.classNames, names)
  const ids = [14, 0, 7]
  const wanted = await classic.train.load(ids)
  for (const uri of [binary, `cifar:${root}/python`, `${root}/python/cifar-10-batches-py`]) {
    const data = await openDataset(uri)
    const { inputs, labels } = await data.train.load(ids)
    t.strictSame([data.shape, data.classes, data.train.count, data.test.count, labels], [[3, 32, 32], 10, 15, 3, wanted.labels])
    t.ok(inputs['data']!.data.every((value, i) => Math.abs(value - wanted.inputs['data']!.data[i]!) < 1e-3))
    await data.close()
  }
  await truncate(path.join(root, 'python', 'cifar-10-batches-py', 'test_batch'), 500)
  await t.rejects(openDataset(`${root}/python`), { exitCode: 2, message: /test_batch: cannot be read as a Python pickle: it is truncated/ })
})

t.test('the binary version of CIFAR-100 has fine and coarse labels', async t => {
  const record = (coarse: number, fine: number) => Buffer.concat([Buffer.of(coarse, fine), Buffer.alloc(3072, fine)])
  const folder = t.testdir({ 'train.bin': Buffer.concat([record(19, 99), record(1, 2)]), 'test.bin': record(3, 4) })
  for (const [option, classes, labels] of [
    ['', 100, [99, 2]],
    ['&label=coarse_label', 20, [19, 1]]
  ] as const) {
    const data = await openDataset(`${folder}?normalize=none${option}`)
    const batch = await data.train.load([0, 1])
    t.strictSame([data.classes, [...batch.labels.data], [...new Set(batch.inputs['data']!.data)]], [classes, labels, [99, 2]])
    await data.close()
  }
})
