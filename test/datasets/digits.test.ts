// runs long
import { createHash } from 'node:crypto'
import * as fc from 'fast-check'
import t from 'tap'
import { type Dataset, openDataset } from '../../datasets/index.ts'
import type { SampleWriter } from '../../datasets/splits.ts'
import { digitGenerator } from '../../datasets/synthetic/digits.ts'
import { testSeed } from '../seed.ts'
import { linearAccuracy } from './linear.ts'

const seed = testSeed()
t.comment('seed', seed)

const SIZE = 28 * 28

function digest(draw: SampleWriter, count: number): string {
  const hash = createHash('sha256')
  const image = new Uint8Array(SIZE)
  for (let id = 0; id < count; id++) hash.update(Uint8Array.of(draw(id, image, 0))).update(image)
  return hash.digest('hex')
}

/** The label and bytes of sample `id`, recovered from its floats. */
function bytesOf(dataset: Dataset, split: 'train' | 'test', id: number): string {
  const into = new Float32Array(SIZE)
  const labels = new Int32Array(1)
  dataset[split].read([id], into, labels)
  return `${labels[0]}:${Array.from(into, x => x * 256).join()}`
}

t.test('the first hundred digits are identical on every machine and in every release of this dataset version', async t => {
  t.equal(
    digest(digitGenerator(0), 100),
    '87856e4fa8a5d846efe5cf9347b08cda19096741454f0736db513f0a1810fc7a',
    'if the change is intended, increase the version in datasets/open.ts and update this digest'
  )
})

t.test('a sample depends only on its seed and id, not on what was generated before', async t => {
  const straight = digitGenerator(3)
  const images = Array.from({ length: 200 }, (_, id) => {
    const image = new Uint8Array(SIZE)
    return { label: straight(id, image, 0), image }
  })
  const jumping = digitGenerator(3)
  await fc.assert(
    fc.property(fc.nat(199), fc.nat(50), (id, offset) => {
      const into = new Uint8Array(SIZE + offset)
      return jumping(id, into, offset) === images[id]!.label && Buffer.compare(into.subarray(offset), images[id]!.image) === 0
    }),
    { seed, numRuns: 300 }
  )
  t.not(digest(digitGenerator(4), 20), digest(digitGenerator(3), 20))
})

t.test('the dataset size does not change any sample, and the splits share no sample', async t => {
  const few = await openDataset('digits?train=50&test=20')
  const many = await openDataset('digits?train=300&test=60')
  for (const id of [0, 1, 49]) t.equal(bytesOf(few, 'train', id), bytesOf(many, 'train', id))
  for (const id of [0, 19]) t.equal(bytesOf(few, 'test', id), bytesOf(many, 'test', id))
  const train = new Set(Array.from({ length: 300 }, (_, id) => bytesOf(many, 'train', id)))
  t.equal(train.size, 300)
  for (let id = 0; id < 60; id++) t.notOk(train.has(bytesOf(many, 'test', id)))
})

t.test('every digit appears once in each block of ten', async t => {
  const draw = digitGenerator(seed)
  const image = new Uint8Array(SIZE)
  const orders = new Set<string>()
  for (let block = 0; block < 20; block++) {
    const labels = Array.from({ length: 10 }, (_, i) => draw(10 * block + i, image, 0))
    t.strictSame(new Set(labels).size, 10)
    orders.add(labels.join())
  }
  t.ok(orders.size > 10, 'in changing order')
})

t.test('a linear model stays under 90 %', async t => {
  const { train, test } = await linearAccuracy(await openDataset('digits?train=5000&test=1000'), { epochs: 12, rate: 0.03 })
  t.comment(`linear model: ${(100 * train).toFixed(1)} % of the training samples, ${(100 * test).toFixed(1)} % of the others`)
  t.ok(test < 0.9)
  t.ok(test > 0.6, 'the model still learns')
})
