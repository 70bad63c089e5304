// runs long
import { createHash } from 'node:crypto'
import { truncateSync } from 'node:fs'
import * as fc from 'fast-check'
import t, { type Test } from 'tap'
import { npyFormat } from '../../datasets/formats/npy.ts'
import { openDataset } from '../../datasets/index.ts'
import { UriOptions } from '../../datasets/options.ts'
import { createStorage } from '../../datasets/storage/index.ts'
import { testSeed } from '../seed.ts'
import { npy } from './fixtures.ts'

const seed = testSeed()
t.comment('seed', seed)

type Files = Record<string, Buffer>

const open = (t: Test, files: Files) => openDataset(`npy:${t.testdir(files)}`)
const both = (x: Buffer, y: Buffer): Files => ({ 'x_train.npy': x, 'y_train.npy': y, 'x_test.npy': x, 'y_test.npy': y })

t.test('NumPy arrays with class labels are read, whatever their dtype', async t => {
  const x = [1.5, 2, 3, 4, 5, 6]
  for (const made of [Float32Array.from(x), Float64Array.from(x)]) {
    const { shape, classes, positions, targets, train } = await open(t, both(npy([3, 2], made), npy([3], BigInt64Array.of(0n, 4n, -1n))))
    t.strictSame({ shape, classes, positions, targets }, { shape: [2], classes: 5, positions: undefined, targets: undefined })
    const [into, labels] = [new Float32Array(4), new Int32Array(2)]
    train.read([2, 0], into, labels)
    t.strictSame([...into, ...labels], [5, 6, 1.5, 2, -1, 0])
  }
  const bytes = await open(t, both(npy([2, 1, 1, 2], Uint8Array.of(0, 255, 7, 8)), npy([2], Uint8Array.of(1, 0))))
  t.match(bytes, { shape: [1, 1, 2], classes: 2 })
})

t.test('float labels are regression targets and keep their exact bits', async t => {
  const y = Float32Array.of(0.1, -2.5, 1e-9, 3)
  const data = await open(t, both(npy([2], Int32Array.of(1, 2)), npy([2, 2], y)))
  t.match(data, { shape: [1], classes: 2, positions: 2, targets: true, fingerprint: { targets: true, positions: 2 } })
  const labels = new Int32Array(4)
  data.test.read([0, 1], new Float32Array(2), labels)
  t.strictSame(new Float32Array(labels.buffer), y)
})

t.test('an invalid array is rejected with its file name', async t => {
  const good = npy([2], Int32Array.of(1, 2))
  const wrong: [Files, RegExp][] = [
    [{ 'x_train.npy': good }, /x_train\.npy is the only training array.*y_train\.npy/],
    [both(good.subarray(0, -1), good), /x_(train|test)\.npy: is truncated or damaged: shape \[2\] needs 136 bytes, but the file has 135/],
    [both(Buffer.from('PK'), good), /x_(train|test)\.npy: is not a \.npy file/],
    [both(good, npy([1], Int32Array.of(1))), /y_train\.npy: \[1\] does not have a label for each of the 2 samples/]
  ]
  for (const [files, message] of wrong) await t.rejects(open(t, files), { exitCode: 2, message })
})

const edit = (file: Buffer, from: string, to: string) => Buffer.from(file.toString('latin1').replace(from, to), 'latin1')
const counting = (length: number) => Float32Array.from({ length }, (_, i) => i)
const classes = (length: number) =>
  npy(
    [length],
    Int32Array.from({ length }, (_, i) => i % 2)
  )

t.test('any samples of an array are read correctly, in either axis order and byte order', async t => {
  const shapes = fc.array(fc.integer({ min: 2, max: 4 }), { minLength: 1, maxLength: 4 })
  const property = fc.property(
    shapes,
    fc.boolean(),
    fc.boolean(),
    fc.array(fc.nat(), { minLength: 1 }),
    async (shape, fortran, big, picks) => {
      const total = shape.reduce((a, b) => a * b)
      // Each element holds its own row-major position.
      const positionOf = (stored: number) =>
        shape.reduce(([position, rest], side) => [position * side + (rest % side), Math.floor(rest / side)], [0, stored])[0]
      let x = npy(shape, fortran ? counting(total).map(positionOf) : counting(total))
      if (fortran) x = edit(x, 'False', 'True ')
      if (big) x = edit(x, '<f4', '>f4')
      if (big) x.subarray(128).swap32()
      const dataset = await open(t, { 'X.npy': x, 'y.npy': classes(shape[0]) })
      const [ids, size] = [picks.map(pick => pick % shape[0]), total / shape[0]]
      const { inputs } = await dataset.train.load(ids)
      t.strictSame(
        [...inputs['data'].data],
        ids.flatMap(id => [...counting(size)].map(i => id * size + i))
      )
      await dataset.close()
    }
  )
  await fc.assert(property, { seed, numRuns: 30 })
})

t.test('splits, shards and roles are found by the usual names', async t => {
  const [x, y, first] = [npy([2, 1], Float32Array.of(1, 2)), classes(2), npy([2, 1], Float32Array.of(7, 8))]
  const folders: [object, number[], number][] = [
    [{ 'trainX.npy': x, 'trainY.npy': y, 'testX.npy': x, 'testY.npy': y }, [1, 2], 2],
    [{ 'a.npy': x, 'b.npy': npy([2], BigInt64Array.of(0n, 1n)) }, [1, 2], 0],
    [{ 'Xtrain.npy': x, 'ytrain.npy': y }, [1, 2], 0],
    [{ train: { 'signals.npy': x, 'labels.npy': y }, val: { 'signals.npy': x, 'labels.npy': y } }, [1, 2], 2],
    [{ 'x_10.npy': x, 'x_9.npy': first, 'y.npy': classes(4) }, [7, 8, 1, 2], 0],
    [{ images: { '0.npy': first, '1.npy': x }, labels: { '0.npy': y, '1.npy': y } }, [7, 8, 1, 2], 0]
  ]
  for (const [files, values, testCount] of folders) {
    const { train, test, close } = await openDataset(t.testdir(files as Files))
    t.strictSame(
      [[...(await train.load([...values.keys()])).inputs['data'].data], train.count, test.count],
      [values, values.length, testCount]
    )
    await close()
  }
})

t.test('a folder of gradmesh 0.1.0 keeps its digest and test split, whatever else it contains', async t => {
  const [x, y] = [npy([2, 1], Float32Array.of(1, 2)), classes(2)]
  const dataset = await open(t, { ...both(x, y), 'x_val.npy': Buffer.from('damaged') })
  const hash = createHash('sha256').update('npy 1;')
  for (const file of [x, y, x, y]) hash.update(file === x ? 'f4 2x1;' : 'i4 2;').update(file.subarray(128))
  t.match(dataset, { portable: true, fingerprint: { digest: hash.digest('hex'), testCount: 2 }, notes: [/skipped 1 file.*x_val\.npy/] })
})

t.test('the meaning of labels and pixels follows from the data, the loss and the options', async t => {
  const table = npy([4, 2], counting(8))
  const bytes = npy([4, 5, 5, 3], new Uint8Array(300))
  const [whole, oneHot] = [npy([4], Float32Array.of(0, 1, 2, 1)), npy([4, 2], Int32Array.of(1, 0, 0, 1, 1, 0, 0, 1))]
  const cases: [string, Buffer, Buffer, object, object][] = [
    ['DIR', table, whole, {}, { classes: 3, targets: undefined }],
    ['npy:DIR', table, whole, {}, { classes: 1, targets: true }],
    ['npy:DIR', table, whole, { loss: 'softmax-ce' }, { classes: 3, uri: /task=classification/ }],
    ['DIR', table, classes(4), { loss: 'mse' }, { classes: 1, targets: true }],
    ['npy:DIR', table, classes(4), { loss: 'mse' }, { classes: 2, notes: [/taken for 2 classes/] }],
    ['DIR', table, npy([4], Int32Array.of(-1, 0, 1, 1)), {}, { classNames: ['-1', '0', '1'] }],
    ['npy:DIR', table, npy([4], Int32Array.of(-1, 0, 1, 1)), {}, { notes: [/2 of 8 labels .* are negative/] }],
    ['DIR', table, npy([4], Int32Array.of(5000, 7000, 1, 1)), {}, { notes: [/only 3 of the classes 0 to 7000/] }],
    ['DIR', table, oneHot, {}, { classes: 2, positions: undefined }],
    ['npy:DIR?classes=2', table, oneHot, {}, { classes: 2, positions: undefined }],
    ['npy:DIR', table, oneHot, { loss: 'soft-ce' }, { classes: 2, targets: true }],
    ['DIR', bytes, classes(4), {}, { shape: [3, 5, 5], scaling: Object }],
    ['npy:DIR', bytes, classes(4), {}, { shape: [5, 5, 3], scaling: undefined, notes: [/not scaled.*pixels=hwc/] }],
    ['npy:DIR', npy([4, 5, 5, 1], counting(100)), classes(4), { channelsFirst: true }, { shape: [1, 5, 5], scaling: undefined }]
  ]
  for (const [uri, x, y, model, expected] of cases) {
    const dataset = await openDataset(uri.replace('DIR', t.testdir(both(x, y))), { model })
    t.match(dataset, expected, `${uri} ${JSON.stringify(model)}`)
    await dataset.close()
  }
  await t.rejects(open(t, both(npy([2], Float32Array.of(1, Number.NaN)), classes(2))), {
    message: /x_train\.npy, sample 1: it contains NaN/
  })
  const fractions = t.testdir(both(table, npy([4, 2], counting(8).fill(0.5))))
  await t.rejects(openDataset(`${fractions}?classes=3`), { message: /it contains 0\.5, which is not a 32-bit integer/ })
})

t.test('a large array is read by sample, and a million labels are read at once', async t => {
  const count = 1_000_000
  const folder = t.testdir({ 'x.npy': npy([count, 2500], new Float32Array()), 'y.npy': npy([count], new BigInt64Array(count)) })
  truncateSync(`${folder}/x.npy`, 128 + count * 10_000)
  const local = createStorage()
  t.teardown(() => local.close())
  const lengths: number[] = []
  const storage: typeof local = { ...local, read: (file, offset, length) => local.read(file, offset, lengths[lengths.push(length) - 1]) }
  const { train } = await npyFormat.index(await local.list(folder), { storage, options: new UriOptions(), note: t.fail, bad: t.fail })
  const reader = await npyFormat.open(train, storage)
  lengths.length = 0
  for (const id of [0, 500_000, count - 1]) await reader.read!([id], ['y'])
  await reader.read!([count - 1, 5, 6], ['x'])
  t.strictSame(lengths, [8 * count, 20_000, 10_000])
})
