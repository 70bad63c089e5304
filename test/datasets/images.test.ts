import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import sharp from 'sharp'
import t from 'tap'
import { type Dataset, openDataset } from '../../datasets/index.ts'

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
  t.match(await openDataset(`images:${apart}`), { shape: [3, 2, 3], train: { count: 2 }, test: { count: 2 } })
  await t.rejects(openDataset(`images:${apart}/train,${apart}/other`), {
    message: /other' and .* have different classes.*: 'bee' is in only one of them/
  })
})

t.test('folders that are not classes are rejected or ignored', async t => {
  const grey = await image(9, 9, 9)
  const split = () => ({ ant: { 'a.png': grey, '.ipynb_checkpoints': { 'a.png': 'no image' } }, bee: { 'b.png': grey }, '.cache': {} })
  const parts = t.testdir({ testing: split(), training: split() })
  await t.rejects(openDataset(`images:${parts}`), {
    exitCode: 2,
    message: `write images:${join(parts, 'training')},${join(parts, 'testing')}`
  })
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
  await t.rejects(openDataset(lists), { message: /c\.png: is 3×2×9, but the first image is 3×2×3; add \?height=H&width=W/ })
  writeFileSync(join(folder, 'images', 'c.png'), 'no image')
  await t.rejects(openDataset(lists), { exitCode: 2, message: /c\.png: cannot be decoded as an image/ })
  for (const line of ['images/c.png', '7', 'images/c.png 1234567890', `a${' '.repeat(1e6)}x`]) {
    writeFileSync(join(folder, 'list', 'test.txt'), `${line}\n`)
    await t.rejects(openDataset(lists), { exitCode: 2, message: /test\.txt:1: expected an image path followed by a class number/ })
  }
})
