import { mkdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import sharp from 'sharp'
import t, { type Test } from 'tap'
import { toPixels } from '../../datasets/images/contact-sheet.ts'
import { type Dataset, openDataset } from '../../datasets/index.ts'
import { bmp, drawImage, floatTiff } from './image-fixtures.ts'

/** A single-colour image. */
const image = (r: number, g: number, b: number, width = 3) =>
  sharp({ create: { width, height: 2, channels: 3, background: { r, g, b } } })
    .png()
    .toBuffer()

const range = (n: number) => Array.from({ length: n }, (_, i) => i)

/** The first byte of each channel of a sample, followed by its class. */
function first({ shape, scaling, train }: Dataset, id: number): number[] {
  const plane = shape[1]! * shape[2]!
  const [into, labels] = [new Float32Array(shape[0]! * plane), new Int32Array(1)]
  train.read([id], into, labels)
  const bytes = Array.from({ length: shape[0]! }, (_, c) => Math.round(into[c * plane]! / scaling!.scale + (scaling!.mean[c] ?? 0)))
  return [...bytes, labels[0]!]
}

t.test('one folder per class is read, with or without a test split', async t => {
  const [red, blue] = [await image(200, 10, 20), await image(5, 6, 250, 6)]
  const many = Object.fromEntries(range(10).map(i => [`${i}.png`, red]))
  const whole = await openDataset(`images:${t.testdir({ ant: many, bee: { 'x.png': blue, 'notes.md': '' } })}?height=4&width=5`)
  t.match(whole, { shape: [3, 4, 5], classes: 2, train: { count: 10 }, test: { count: 1 } })
  const samples = range(10).map(id => first(whole, id).join())
  t.strictSame(samples.sort(), [...new Array(9).fill('200,10,20,0'), '5,6,250,1'])
  const split = () => ({ ant: { 'a.png': red }, bee: { 'b.png': red } })
  const apart = t.testdir({ train: split(), val: split(), other: { ant: { 'a.png': red } } })
  t.match(await openDataset(`images:${apart}`), { shape: [3, 2, 3], train: { count: 2 }, test: { count: 2 }, notes: [/skipped 1 file/] })
})

t.test('folders that are not classes are rejected or ignored', async t => {
  const grey = await image(9, 9, 9)
  const split = () => ({ ant: { 'a.png': grey, '.ipynb_checkpoints': { 'a.png': 'no image' } }, bee: { 'b.png': grey }, '.cache': {} })
  const parts = t.testdir({ testing: split(), training: split() })
  t.match(await openDataset(`images:${parts}`), { classNames: ['ant', 'bee'], train: { count: 2 }, test: { count: 2 } })
  t.match(await openDataset(`images:${parts}/training,${parts}/testing`), { classes: 2, train: { count: 2 } })
  writeFileSync(join(parts, 'training', 'bee', 'b.heic'), '')
  rmSync(join(parts, 'training', 'bee', 'b.png'))
  await t.rejects(openDataset(`images:${parts}/training,${parts}/testing`), { exitCode: 2, message: /bee' has no image to train on/ })
})

t.test('the first samples of a class folder dataset cover all classes, with or without validation', async t => {
  const grey = await image(9, 9, 9)
  const split = () => Object.fromEntries(['ant', 'bee'].map(name => [name, Object.fromEntries(range(8).map(i => [`${i}.png`, grey]))]))
  const folder = t.testdir({ train: split(), val: split() })
  for (const uri of [`images:${folder}?channels=1`, `images:${folder}?channels=1&validation=2`]) {
    const { test } = await openDataset(uri)
    const labels = new Int32Array(6)
    test.read(range(6), new Float32Array(36), labels)
    t.strictSame([...new Set(labels)].sort(), [0, 1], uri)
  }
})

t.test('the digest depends on where the training split ends', async t => {
  const folder = t.testdir({ 'one.txt': 'a.png 0', 'two.txt': 'a.png 0\na.png 0' })
  writeFileSync(join(folder, 'a.png'), await image(9, 9, 9))
  const digest = async (train: string, test: string) =>
    (await openDataset(`images:${folder}/${train}.txt,${folder}/${test}.txt?channels=1`)).fingerprint.digest
  t.not(await digest('one', 'two'), await digest('two', 'one'))
})

t.test("list files in Caffe's format are read, in BGR order or as greyscale", async t => {
  const folder = t.testdir({
    list: { 'train.txt': 'images/a b.png 7\n\nimages/c.png 0\n', 'test.txt': 'images/c.png 1' },
    images: {}
  })
  writeFileSync(join(folder, 'images', 'a b.png'), await image(200, 10, 20))
  writeFileSync(join(folder, 'images', 'c.png'), await image(90, 90, 90))
  const lists = `images:${folder}/list/train.txt,${folder}/list/test.txt`
  const data = await openDataset(`${lists}?bgr=1`)
  t.equal(data.classes, 8)
  t.strictSame(first(data, 0), [20, 10, 200, 7])
  t.strictSame(
    [...toPixels((await data.train.load([0])).inputs['data']!, 0, data).data.subarray(0, 3)],
    [200, 10, 20],
    'it is shown as RGB'
  )
  t.strictSame(first(await openDataset(`${lists}?channels=1`, { dataRoots: [folder] }), 1), [90, 0])
  writeFileSync(join(folder, 'list', 'primary.txt'), 'red.png 0\nblue.png 1')
  writeFileSync(join(folder, 'list', 'red.png'), await image(255, 0, 0))
  writeFileSync(join(folder, 'list', 'blue.png'), await image(0, 0, 255))
  const dataRoots = [join(folder, 'images'), join(folder, 'list')]
  const primary = await openDataset('images:primary.txt,primary.txt?channels=1', { dataRoots })
  t.strictSame(
    [first(primary, 0), first(primary, 1)],
    [
      [76, 0],
      [29, 1]
    ],
    "OpenCV's grey; a list of the second data root is found"
  )
  await t.rejects(openDataset(lists, { dataRoots: [join(folder, 'list')] }), { message: /'images\/a b\.png', the first image/ })
  writeFileSync(join(folder, 'images', 'c.png'), await image(90, 90, 90, 9))
  t.match(await openDataset(lists), { shape: [3, 2, 2], notes: [/differ in size/] })
  writeFileSync(join(folder, 'images', 'c.png'), 'no image')
  await t.rejects(openDataset(lists), { exitCode: 2, message: /c\.png: it cannot be decoded as an image/ })
  for (const line of ['images/c.png', '7', 'images/c.png 1234567890', `a${' '.repeat(1e6)}x`]) {
    writeFileSync(join(folder, 'list', 'test.txt'), `${line}\n`)
    await t.rejects(openDataset(lists), { exitCode: 2, message: /test\.txt:1: expected an image path followed by a class number/ })
  }
})

/** Opens a dataset until the test ends. */
async function opened(t: Test, uri: string): Promise<Dataset> {
  const dataset = await openDataset(uri)
  t.teardown(() => dataset.close())
  return dataset
}

/** Returns the first byte and the class name of each sample, in the order of their ids. */
async function contents(dataset: Dataset, split: 'train' | 'test' = 'train'): Promise<string[]> {
  const { count, inputs, labels } = await dataset[split].load(range(dataset[split].count))
  const { mean, scale } = dataset.scaling!
  const { data } = inputs['data']!
  const name = (label: number) => dataset.classNames?.[label] ?? label
  return range(count).map(i => `${Math.round(data[(i * data.length) / count]! / scale + mean[0]!)} ${name(labels.data[i]!)}`)
}

const greyImage = (value: number) =>
  drawImage(2, 2, 1, () => value)
    .png()
    .toBuffer()

t.test('the images: prefix and a bare path give the same samples in the same order', async t => {
  const files = async (from: number) =>
    Object.fromEntries(await Promise.all(range(11).map(async i => [`${i}.png`, await greyImage(from + i)])))
  const folder = t.testdir({ a: await files(0), 'a-b': { nested: await files(100), '_DSC1.PNG': await greyImage(200) } })
  const [classic, streamed] = [await opened(t, `images:${folder}`), await opened(t, folder)]
  t.strictSame([classic.shape, classic.portable, streamed.shape, streamed.portable], [[3, 2, 2], true, [1, 2, 2], false])
  t.strictSame(await contents(streamed), await contents(classic))
  t.strictSame(await contents(streamed, 'test'), await contents(classic, 'test'))
  t.strictSame((await contents(streamed, 'test')).sort(), ['106 a-b', '8 a'])
  t.match(streamed.notes, [/every tenth image is held out \(2\)/])
  t.equal((await opened(t, `${folder}?test-fraction=0.5`)).fingerprint.count > 10, true, 'a test fraction is taken from all images')
})

t.test('the digest and the mean of an images: URI are those of gradmesh 0.1.0', async t => {
  const split = (from: number) => ({ ant: { 'a.tif': floatTiff([from, 200, 50], 1) }, bee: { 'b.tif': floatTiff([90, from, 70], 1) } })
  const data = await opened(t, `images:${t.testdir({ train: split(10), val: split(20) })}?bgr=1`)
  t.strictSame(
    [data.fingerprint.digest, data.scaling?.mean],
    ['ced2fd621c50526d34f778eaa4ae7471d65252ad9f6995d2fc0eff0fa6d5e9b6', [430 / 6, 430 / 6, 430 / 6]]
  )
})

t.test('folders are recognized as splits by their names, and a test split may lack classes', async t => {
  const [one, two] = [await greyImage(1), await greyImage(2)]
  const classes = () => ({ ant: { 'a.png': one }, bee: { 'b.png': two } })
  const folder = t.testdir({
    'cats, dogs': { train: classes(), val: { bee: { 'b.png': two } } },
    kaggle: { seg_train: { seg_train: classes() }, seg_test: { seg_test: classes() }, seg_pred: { 'x.png': one } },
    vehicles: { train: { 'a.png': one }, 'test car': { 'a.png': two }, bus: { 'a.png': two } },
    wrapped: { pets: classes() },
    unknown: { train: classes(), test: { cat: { 'c.png': one } } },
    flat: { train: { 'a.png': one }, test: { 'b.png': one } }
  })
  for (const prefix of ['images:', '']) {
    const open = (name: string) => opened(t, `${prefix}${folder}/${name}`)
    t.strictSame(await contents(await open('cats, dogs'), 'test'), ['2 bee'])
    t.match(await open('kaggle'), { classNames: ['ant', 'bee'], test: { count: 2 }, notes: [/skipped 1 file .*x\.png/] })
    t.match(await open('vehicles'), { classNames: ['bus', 'test car', 'train'], test: { count: 0 } })
    await t.rejects(open('wrapped'), { exitCode: 2, message: /only one class; .* use '.*wrapped\/pets'/ })
    await t.rejects(open('unknown'), { exitCode: 2, message: /test' has the class 'cat', which .*train' does not have/ })
    await t.rejects(open('flat'), { exitCode: 2, message: /train' has no images in subfolders/ })
  }
})

t.test('an images: URI reads BMP files, 12-bit values and rotated photographs, and counts other files', async t => {
  const pair = (a: Buffer, b: Buffer, name = 'a.png') => {
    const classes = () => ({ ant: { [name]: a }, bee: { 'b.png': b } })
    return { train: classes(), val: classes() }
  }
  const twelveBits = (value: number) =>
    sharp(Uint16Array.of(value), { raw: { width: 1, height: 1, channels: 1 } })
      .toColourspace('grey16')
      .png()
      .toBuffer()
  const turned = await drawImage(2, 4, 1, i => (i === 4 ? 99 : 0))
    .withMetadata({ orientation: 6 })
    .png()
    .toBuffer()
  const folder = t.testdir({
    bmp: {
      ...pair(
        bmp({ width: 1, height: 1, bits: 24 }, [], [7, 7, 7, 0]),
        await drawImage(1, 1, 3, () => 9)
          .png()
          .toBuffer(),
        'a.bmp'
      ),
      'x.heic': ''
    },
    deep: pair(await twelveBits(803), await twelveBits(4095)),
    exif: pair(turned, turned)
  })
  const mixed = await opened(t, `images:${folder}/bmp`)
  t.strictSame((await contents(mixed)).sort(), ['7 ant', '9 bee'])
  t.match(mixed.notes, [/skipped 1 file that is not in a supported image format: .*x\.heic/])
  t.strictSame((await contents(await opened(t, `images:${folder}/deep`))).sort(), ['255 bee', '50 ant'])
  const upright = await opened(t, `images:${folder}/exif?exif=1`)
  t.strictSame([upright.shape, upright.portable, (await contents(upright)).sort()], [[3, 4, 2], false, ['99 ant', '99 bee']])
  const asStored = await opened(t, `images:${folder}/exif`)
  t.match(asStored, { shape: [3, 2, 4], portable: true, notes: [/2 of 2 images .* EXIF orientation; add --data-option exif=1/] })
})

t.test('all bad files are named at once, and skip-bad skips them with a count', async t => {
  const jpeg = await drawImage(32, 32, 3, i => (i * i) % 251)
    .jpeg()
    .toBuffer()
  const tables = jpeg.indexOf(Buffer.of(0xff, 0xdb))
  const padded = Buffer.concat([jpeg.subarray(0, tables), Buffer.of(1, 2, 3), jpeg.subarray(tables)])
  const folder = t.testdir({
    train: { ant: { 'good.jpg': jpeg, 'cut.jpg': jpeg.subarray(0, -200), 'empty.jpg': '' }, bee: { 'padded.jpg': padded } },
    val: { ant: { 'good.jpg': jpeg, 'page.jpg': '<html>' } }
  })
  for (const uri of [`images:${folder}`, folder]) {
    const { message, exitCode } = await openDataset(uri).catch(error => error)
    t.strictSame([exitCode, message.match(/\w+\.jpg(?=: )/g).sort()], [2, ['cut.jpg', 'empty.jpg', 'page.jpg']])
    t.match(message, /--skip-bad/)
    t.match(await opened(t, `${uri}?skip-bad`), { train: { count: 2 }, test: { count: 1 }, notes: [/skipped 3/] })
  }
})

t.test('a list is read however it was saved, from its root folder', async t => {
  const folder = t.testdir({ 'a b.png': await greyImage(1), 'c.png': await greyImage(2), other: { 'c.png': await greyImage(3) } })
  mkdirSync(join(folder, 'lists'))
  const list = join(folder, 'lists', 'all.txt')
  const texts = [
    '\ufeffa b.png 0\r\nc.png 1\r\n',
    'a b.png,0\nc.png, 1',
    '"a b.png";0\rc.png\t1',
    Buffer.from('\ufeffa b.png 0\nc.png 1', 'utf16le')
  ]
  for (const text of texts) {
    writeFileSync(list, text)
    for (const uri of [`images:${list},${list}`, list]) t.strictSame(await contents(await opened(t, uri)), ['1 0', '2 1'])
  }
  writeFileSync(list, 'c.png 1\ngone.png 0\nlost.png 0')
  await t.rejects(openDataset(`images:${list},${list}`), { exitCode: 2, message: /gone\.png: there is no such file.*lost\.png/ })
  const rooted = await opened(t, `${list},${list}?root=${folder}&test-root=${folder}/other&skip-bad`)
  t.strictSame([await contents(rooted), await contents(rooted, 'test')], [['2 1'], ['3 1']])
})

t.test('image options apply to the built-in datasets', async t => {
  for (const name of ['digits', 'shapes32']) {
    const plain = await opened(t, `${name}?train=8&test=2`)
    const flipped = await opened(t, `${name}?train=8&test=2&flip`)
    const load = async ({ train }: Dataset, epoch?: number) =>
      (await train.load(range(8), epoch === undefined ? {} : { training: { seed: 1, epoch } })).inputs['data']!.data
    const [original, augmented] = [await load(plain, 0), await load(flipped, 0)]
    t.equal((await load(flipped)).join(), original.join(), 'evaluation sees the original values')
    t.not(augmented.join(), original.join())
    t.equal(augmented.toSorted().join(), original.toSorted().join(), 'training sees the same values in other places')
    t.not(flipped.fingerprint.digest, plain.fingerprint.digest)
  }
  t.strictSame((await opened(t, 'digits?train=8&test=2&size=32&channels=3')).shape, [3, 32, 32])
})
