// starts processes
import { mkdtempSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import * as fc from 'fast-check'
import { parquetWriteBuffer } from 'hyparquet-writer'
import sharp from 'sharp'
import t from 'tap'
import { BlockOrder, orderOf } from '../../datasets/block-order.ts'
import { openDataset, openInBackground, openLoader, sampleOrder } from '../../datasets/index.ts'
import { RecordSource } from '../../datasets/records/record-source.ts'
import { holdOut, selectedBefore, sourceId, without } from '../../datasets/selection.ts'
import { testSeed } from '../seed.ts'

const seed = testSeed()
t.comment('seed', seed)
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-loader-'))
t.teardown(() => rmSync(folder, { recursive: true, force: true }))
const upTo = (count: number) => Array.from({ length: count }, (_, i) => i)

function write(name: string, content: string | Uint8Array) {
  writeFileSync(join(folder, name), content)
  return join(folder, name)
}

const jsonLines = (name: string, records: object[]) => write(name, records.map(record => JSON.stringify(record)).join('\n'))

t.test('the order of a block source is a permutation, however it is cut into batches', async t => {
  const layouts = fc.record({ sizes: fc.array(fc.nat(20), { minLength: 1, maxLength: 30 }), perWindow: fc.integer({ min: 1, max: 8 }) })
  await fc.assert(
    fc.property(layouts, fc.nat(3), fc.integer({ min: 1, max: 50 }), (blocks, epoch, batch) => {
      const count = blocks.sizes.reduce((a, b) => a + b, 0)
      const whole = orderOf({ count, blocks }, 7, epoch)
      const order = new BlockOrder(blocks, 7, epoch)
      const cut = upTo(Math.ceil(count / batch)).flatMap(i => [...order.slice(i * batch, Math.min(count, (i + 1) * batch))])
      return cut.join() === whole.join() && whole.toSorted().join() === upTo(count).join()
    }),
    { seed }
  )
  const blocks = { sizes: Array(40).fill(10), perWindow: 4 }
  const first = orderOf({ count: 400, blocks }, 1, 0)
  t.equal(new Set([...first.subarray(0, 40)].map(id => Math.floor(id / 10))).size, 4, 'a window reads only its own blocks')
  t.notSame(orderOf({ count: 400, blocks }, 1, 1), first, 'each epoch has another order')
  t.same(orderOf({ count: 400, blocks: { ...blocks, perWindow: 40 } }, 1, 0), sampleOrder(400, 1, 0), 'one window is a full shuffle')
})

t.test('a test fraction and skipped records divide the source without overlap', async t => {
  await fc.assert(
    fc.property(fc.integer({ min: 20, max: 300 }), fc.integer({ min: 10, max: 80 }), (count, percent) => {
      const { train, test } = holdOut(count, { fraction: percent / 100 }, 'data')
      const rest = without(train, new Set([sourceId(train, 1)]))
      const ids = [rest, test].flatMap(part => upTo(part.count).map(i => sourceId(part, i)))
      const complete = [...ids, sourceId(train, 1)].sort((a, b) => a - b).join() === upTo(count).join()
      const counted = upTo(rest.count).every(i => selectedBefore(rest, sourceId(rest, i)) === i)
      return complete && counted && Math.abs(test.count - (count * percent) / 100) <= 0.5
    }),
    { seed }
  )
  t.throws(() => holdOut(3, { fraction: 0.1 }, 'data'), { message: /only 3 training samples.*another fraction/ })
})

t.test('an epoch over a large block source reads each block once and caches only two windows', async t => {
  const reads: number[] = []
  const index = { count: 1000, fields: [], files: [], blocks: Array(100).fill(10), bytes: 100 * 2 ** 24, details: undefined }
  const readBlock = async (block: number) => {
    reads.push(block)
    return { id: upTo(10).map(i => block * 10 + i) }
  }
  const source = new RecordSource(index, { readBlock, describe: String }, ['id'])
  const order = orderOf({ count: 1000, blocks: { sizes: index.blocks, perWindow: 6 } }, 1, 0)
  const values = []
  for (let i = 0; i < 1000; i += 8) values.push(...Array.from((await source.read(order.subarray(i, i + 8))).id))
  t.same(values, [...order])
  t.equal(reads.length, 100)
  await source.read([order[0]])
  t.equal(reads.length, 101, 'the first window has been dropped')
})

t.test('batches are the same with and without prefetching and decode workers', async t => {
  const png = (i: number) =>
    sharp(
      Uint8Array.from({ length: 12 * 12 * 3 }, (_, k) => (k * (i + 3)) % 251),
      { raw: { width: 12, height: 12, channels: 3 } }
    )
      .png()
      .toBuffer()
  const columnData = [
    { name: 'image', data: await Promise.all(upTo(30).map(png)), type: 'BYTE_ARRAY' as const },
    { name: 'label', data: upTo(30).map(i => i % 3), type: 'INT32' as const }
  ]
  const uri = `${write('images.parquet', new Uint8Array(parquetWriteBuffer({ columnData, rowGroupSize: 7 })))}?augment=cifar`
  const reference = await openDataset(uri)
  const loader = await openLoader(uri, { jobSeed: 5, epochs: 2, workers: 2 })
  t.teardown(() => Promise.all([reference.close(), loader.close()]))
  const ranges = [0, 1].flatMap(epoch => [0, 11, 22].map(start => ({ epoch, start, end: Math.min(30, start + 11) })))
  // The workers start in the background, so the later rounds are the ones that use them.
  for (let round = 0; round < 30; round++) {
    for (const [i, range] of ranges.entries()) {
      loader.prefetch(i % 2 === 0 ? ranges.slice(i + 1) : [{ epoch: 1, start: 3, end: 5 }])
      const ids = reference.train.order(5, range.epoch).subarray(range.start, range.end)
      const [got, wanted] = [await loader.batch(range), await reference.train.load(ids, { training: { seed: 5, epoch: range.epoch } })]
      if (JSON.stringify(got) !== JSON.stringify(wanted)) return t.same(got, wanted)
    }
  }
  t.equal(loader.dataset.fingerprint.digest, reference.fingerprint.digest)
  const [values, labels] = [new Float32Array(2 * 432), new Int32Array(2)]
  reference.train.read([4, 9], values, labels)
  t.same(values, (await loader.dataset.train.load([4, 9])).inputs.data.data, 'the blocking read gives the same values')
  t.same([...labels], [1, 0])
  t.throws(() => reference.train.read([30], values, labels), { name: 'InvalidParametersError', message: /ids range from 0 to 29/ })
})

t.test('an error in the background keeps its class and message', async t => {
  await t.rejects(openInBackground(join(folder, 'none.csv')), { name: 'NotFoundError', exitCode: 2, message: /none\.csv/ })
  await t.rejects(openInBackground(jsonLines('a.jsonl', [{ x: 1, label: 0 }]), { signal: AbortSignal.abort() }), { name: 'AbortedError' })
})

t.test('token columns keep their names and are padded to the longest sample of the batch', async t => {
  const records = upTo(6).map(i => ({ input_ids: upTo(i + 1).map(k => k + 5), attention_mask: Array(i + 1).fill(1), labels: upTo(i + 1) }))
  const dataset = await openDataset(`${jsonLines('tokens.jsonl', records)}?pad-id=3`)
  t.teardown(() => dataset.close())
  const { inputs, labels } = await dataset.train.load([0, 2])
  t.same(inputs.input_ids, { data: Int32Array.of(5, 3, 3, 5, 6, 7), shape: [2, 3] })
  t.same(inputs.attention_mask, { data: Int32Array.of(1, 0, 0, 1, 1, 1), shape: [2, 3] })
  t.same(labels, { data: Int32Array.of(0, -1, -1, 0, 1, 2), shape: [2, 3] })
})

t.test('labels become classes or targets as their values and the loss suggest', async t => {
  const open = async (labels: unknown[], options = '', loss?: string) => {
    const file = jsonLines(
      'labels.jsonl',
      labels.map((label, x) => ({ x: Math.sin(x), label }))
    )
    const dataset = await openDataset(file + options, { model: { loss } })
    const batch = await dataset.train.load(upTo(dataset.train.count))
    await dataset.close()
    return { ...dataset, values: [...batch.labels.data], options: dataset.uri.slice(file.length) }
  }
  t.match(await open(['dog', 'cat', 'dog']), { classNames: ['cat', 'dog'], values: [1, 0, 1] })
  t.match(await open([-1, 1, 1]), { classNames: ['-1', '1'], values: [0, 1, 1] })
  t.match(await open([2020, 2019, 2020]), { classes: 2, values: [1, 0, 1] })
  t.match(await open([1, 3, 2]), { classes: 4, values: [1, 3, 2] })
  t.match(await open([0.5, 3, 2]), { targets: true, classes: 1, values: [0.5, 3, 2] })
  t.match(await open([1, 3, 2], '', 'mse'), { targets: true, options: '?task=regression' })
  t.match(
    await open([
      [0, 1],
      [1, 0]
    ]),
    { classes: 2, values: [1, 0] }
  )
  await t.rejects(open(upTo(30).map(i => i * 1000)), {
    exitCode: 2,
    message: /30 different whole numbers.*--loss mse.*task=classification/
  })
  await t.rejects(open(['a', 'a']), { exitCode: 2, message: /every label .* is 'a'/ })
  await t.rejects(open([0, null, 1, null]), { exitCode: 2, message: /2 samples.*the label is missing;.*the label is missing.*--skip-bad/ })
  t.match(await open([0, null, 1, null], '?skip-bad'), { values: [0, 1], notes: [/skipped 2/] })
  await t.rejects(open([0, 1], '?label=lable'), { exitCode: 2, message: /no column 'lable'; did you mean 'label'/ })
  await t.rejects(open([0, 1], '?augment=cifar'), { exitCode: 2, message: /unknown parameter 'augment'/ })
})

t.test('the test split comes from separate data or a fraction, and its values do not affect the preprocessing', async t => {
  const train = write('first.csv', 'x,label\n1,a\n3,b\n1,a\n3,b\n')
  const test = write('second.csv', 'label,x\nc,102\n')
  const dataset = await openDataset(`${train}?test-data=${test}`)
  t.teardown(() => dataset.close())
  t.match(await dataset.test.load([0]), { inputs: { data: { data: [100] } }, labels: { data: [2] } })
  for (const [uri, testCount] of [
    [train, 0],
    [`${train}?test-fraction=0.25`, 1],
    [`${train},${test}`, 1]
  ] as const) {
    const other = await openDataset(uri)
    t.equal(other.test.count, testCount, uri)
    await other.close()
  }
  await t.rejects(openDataset(`${train}?test-data=${test}&test-fraction=0.5`), { exitCode: 2, message: /given twice/ })
})

t.test('the fingerprint follows the content and the options, but not the place of the file', async t => {
  const digest = async (uri: string) => {
    const dataset = await openDataset(uri, { cache: join(folder, 'cache') })
    await dataset.close()
    return dataset.fingerprint.digest
  }
  const content = 'x,z,label\n1,0,0\n2,1,1\n3,1,0\n'
  const first = await digest(write('one.csv', content))
  t.equal(await digest(write('two.csv', content)), first)
  t.not(await digest(write('two.csv', content.replace('3,1,0', '3,1,1'))), first)
  t.not(await digest(`${join(folder, 'one.csv')}?label=z`), first)
  t.notOk(readdirSync(folder).includes('cache'), 'a small dataset leaves nothing in the cache')
})
