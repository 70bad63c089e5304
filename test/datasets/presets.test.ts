// runs long
// starts threads
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { loadJpegTurbo } from '../../datasets/images/decode.ts'
import { type Dataset, describeDataset, type OpenOptions, openDataset, openInBackground, withPreset } from '../../datasets/index.ts'
import { hashOf, RECORDED_URIS, summarizeValues, writeInputs } from './recorded-inputs.ts'

/** What release 0.2.0 gave for each URI. */
const recorded = JSON.parse(readFileSync(new URL('recorded/values.json', import.meta.url), 'utf8'))
const root = t.testdir()
await writeInputs(root)
const at = (uri: string) => uri.replaceAll('@', root)
const range = (n: number) => Array.from({ length: n }, (_, i) => i)

async function withDataset<T>(uri: string, options: OpenOptions, use: (dataset: Dataset) => T | Promise<T>): Promise<T> {
  const dataset = await openDataset(at(uri), options)
  try {
    return await use(dataset)
  } finally {
    await dataset.close()
  }
}

t.test('a stored URI keeps its values, its sample order and its digest', async t => {
  const hasTurbo = (await loadJpegTurbo()) !== undefined
  for (const uri of RECORDED_URIS) {
    // Without the optional decoder, the standard preset gives slightly different values for JPEG files.
    if (recorded[uri].format === 'images' && !recorded[uri].portable && !hasTurbo) continue
    t.strictSame(await withDataset(uri, {}, summarizeValues), recorded[uri], uri)
  }
})

t.test('the classic preset gives the same values from its cache, through read(), and in the background', async t => {
  const cached = { cache: join(root, 'cache'), storedFrom: 0 }
  const read = ({ train, shape }: Dataset) => {
    const [into, labels] = [new Float32Array(train.count * shape[0] * shape[1] * shape[2]), new Int32Array(train.count)]
    train.read(range(train.count), into, labels)
    return hashOf(into, labels, train.order(3, 1).join())
  }
  for (const uri of RECORDED_URIS.filter(uri => recorded[uri].portable && !/^(npy|text)/.test(uri))) {
    t.strictSame(await withDataset(uri, cached, summarizeValues), recorded[uri], uri)
    t.equal(await withDataset(uri, {}, read), recorded[uri].splits[0], uri)
  }
  const uri = 'images:@/colour?height=5&width=3&bgr=1'
  const dataset = await openInBackground(at(uri), cached)
  t.teardown(() => dataset.close())
  t.strictSame(await summarizeValues(dataset), recorded[uri])
})

t.test('an option that has nothing to do with pixels leaves the shape and the scaling of a new job unchanged', async t => {
  const pixels = ({ shape, scaling }: Dataset) => ({ shape, scaling })
  const pairs = [
    ['images:@/grey', 'images:@/grey/test'],
    ['images:@/lists/train.txt', 'images:@/lists/test.txt'],
    ['idx:@/idx', 'idx:@/idx-gzip'],
    ['cifar:@/cifar', 'cifar:@/cifar'],
    ['lmdb:@/lmdb-colour', 'lmdb:@/lmdb-colour/a_val']
  ]
  for (const [uri, testData] of pairs) {
    const plain = await withDataset(uri, {}, pixels)
    for (const option of ['skip-bad', 'ignore-label=1', 'label=label', 'classes=20', `test-data=${testData}`])
      t.strictSame(await withDataset(withPreset(`${uri}?${option}`), {}, pixels), plain, `${uri}?${option}`)
    t.strictSame(
      await withDataset(withPreset(uri, { isShared: true }), { manifest: join(root, 'manifest') }, pixels),
      plain,
      `${uri} shared`
    )
    t.strictSame((await withDataset(withPreset(`${uri}?test-fraction=0.4`), {}, pixels)).shape, plain.shape)
  }
  const skipping = await withDataset(withPreset('images:@/grey?skip-bad'), {}, summarizeValues)
  t.strictSame(skipping, { ...recorded['images:@/grey'], portable: false })
})

t.test('a preset is added to a URI only where it changes the meaning, and a resumed run keeps its own', async t => {
  for (const uri of ['digits?flip', 'a.csv?skip-bad', 'images:a', 'images:a?bgr=1', 'images:a?size=9&skip-bad', 'images:s3://b/a?skip-bad'])
    t.equal(withPreset(uri), uri)
  const [old, now] = ['images:a?skip-bad=1', 'images:a?skip-bad=1&preset=classic']
  t.equal(withPreset(old), now)
  t.equal(withPreset(old, { resumed: { dataUri: old } }), old)
  t.equal(withPreset(old, { resumed: { dataUri: now } }), now)
  t.equal(withPreset(old, { resumed: { dataUri: 'images:a' } }), now)
  t.equal(withPreset('images:a', { resumed: { dataUri: old } }), 'images:a?preset=standard')
  t.equal(withPreset('images:a', { resumed: { dataUri: 'images:a' }, isShared: true }), 'images:a?preset=classic')
  t.equal(withPreset('images:a', { resumed: { dataUri: 'images:a', isDataShared: true } }), 'images:a?preset=standard')
})

t.test('a preset can be named, and is refused or reported where it does not apply', async t => {
  t.strictSame(await withDataset('images:@/grey?preset=standard', {}, summarizeValues), recorded['@/grey'])
  t.strictSame(await withDataset('npy:@/npy?preset=standard', {}, summarizeValues), recorded['@/npy'])
  const notesOf = (uri: string) => withDataset(uri, {}, dataset => dataset.notes?.join('\n'))
  t.match(await notesOf('images:@/sizes?preset=classic'), /the standard preset is used .* because the images differ in size/)
  t.match(await notesOf('images:@/grey?skip-bad'), /images: uses the standard preset; add preset=classic/)
  await t.rejects(notesOf('@/grey?preset=classic'), { exitCode: 2, message: /needs one of the prefixes/ })
  await t.rejects(notesOf('images:@/grey?preset=classic&flip'), { exitCode: 2, message: /does not have the option 'flip'/ })
  await t.rejects(notesOf('images:@/grey?preset=old'), { exitCode: 2, message: /must be one of classic, standard/ })
})

t.test('the classic preset skips bad images, and its model is tested on the split that it was trained with', async t => {
  writeFileSync(at('@/colour/bee/broken.png'), 'no image')
  const testSamples = async ({ test }: Dataset) => {
    const { inputs, labels } = await test.load(range(test.count))
    return hashOf(inputs['data'].data, labels.data)
  }
  for (const options of [{}, { cache: join(root, 'cache'), storedFrom: 0 }]) {
    for (const uri of ['', '&test-fraction=0.5', '&validation=3'].map(split => withPreset(`images:@/colour?skip-bad${split}`))) {
      await withDataset(uri, options, async trained => {
        t.match(trained.notes?.join('\n'), /skipped 1 sample that cannot be read: .*broken\.png/)
        if (!uri.includes('validation')) t.equal(trained.train.count + trained.test.count, 25)
        await t.resolves(trained.train.load(range(trained.train.count)))
        t.equal(await withDataset(uri, { describedBy: describeDataset(trained) }, testSamples), await testSamples(trained), uri)
      })
    }
    await t.rejects(openDataset(at('images:@/colour'), options), { exitCode: 2, message: /broken\.png: .*--skip-bad/ })
  }
})
