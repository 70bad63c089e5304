// starts processes
import { mkdirSync, readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { gunzipSync } from 'node:zlib'
import t from 'tap'
import { decodeImage } from '../../../../datasets/images/decode.ts'
import { openDataset } from '../../../../datasets/index.ts'
import { adjustColours } from '../../../../datasets/transforms/jitter.ts'
import type { Jitter } from '../../../../datasets/transforms/types.ts'
import { writeCifarFolder, writeIdxFolder } from '../../../datasets/fixtures.ts'
import { drawImage, planEncoding } from '../../../datasets/image-fixtures.ts'
import { startMinio } from '../../support/minio.ts'
import { findMinio, findPython, runPython } from '../../support/programs.ts'

interface Expected {
  shape: number[]
  data: number[]
}

const minio = findMinio()
const python = findPython('torchvision', 'PIL')

const differences = (found: ArrayLike<number>, { data }: Expected) => data.map((value, i) => Math.abs(value - found[i]!))
const largest = (values: number[]) => values.reduce((a, b) => Math.max(a, b))
const average = (values: number[]) => values.reduce((a, b) => a + b) / values.length

t.test('images and pickles that Python wrote', { skip: python.skip }, async t => {
  const folder = t.testdir()
  const read = (name: string) => readFileSync(join(folder, name))
  const expected: {
    decoded: Record<string, Expected>
    transformed: (Expected & { name: string; options: string })[]
    jittered: (Expected & { property: keyof Jitter; amount: number })[]
    cifar: Expected
  } = JSON.parse(await runPython(python.path, new URL('images.py', import.meta.url), [folder]))

  await t.test('files decode as in Pillow: exactly if they are lossless, and within 1.5 levels on average for JPEG', async t => {
    for (const [name, wanted] of Object.entries(expected.decoded)) {
      for (const portable of name.endsWith('.jpg') ? [false, true] : [false]) {
        const { data, height, width, channels } = await decodeImage(read(name), { exif: true, portable })
        t.strictSame([height, width, channels], wanted.shape, `${name} has the right shape`)
        const errors = differences(data, wanted)
        // sharp converts CMYK with a printing profile, and Pillow without one.
        if (name.endsWith('.jpg')) t.ok(average(errors) < (name === 'cmyk.jpg' ? 25 : 1.5), `${name} differs by ${average(errors)}`)
        else t.ok(largest(errors) < 1e-4, `${name} differs by ${largest(errors)}`)
      }
    }
  })

  await t.test('the deterministic transforms agree with torchvision within one level of 255', async t => {
    for (const wanted of expected.transformed) {
      const { settings, encode } = await planEncoding([read(wanted.name)], wanted.options)
      const { data, shape } = await encode()
      t.strictSame(shape.slice(1), wanted.shape)
      const levels = largest(differences(data, wanted)) * Math.min(...settings.std)
      t.ok(levels < 1.01, `${wanted.name}?${wanted.options} differs by ${levels}`)
    }
  })

  await t.test('each colour adjustment agrees with torchvision', async t => {
    const image = await decodeImage(read('colour.png'), { exif: true })
    for (const wanted of expected.jittered) {
      const data = new Float32Array(image.data)
      adjustColours({ ...image, data }, wanted.property, wanted.amount)
      t.ok(largest(differences(data, wanted)) < 0.1, `${wanted.property} ${wanted.amount}`)
    }
  })

  await t.test('CIFAR-100 is read from pickles of every binary protocol', async t => {
    for (const protocol of [2, 3, 4, 5]) {
      const data = await openDataset(`${folder}/cifar${protocol}?normalize=none`)
      const { inputs, labels } = await data.test.load([0, 1, 2])
      t.equal(largest(differences(inputs['data']!.data, expected.cifar)), 0)
      t.strictSame([[...labels.data], data.classes, data.classNames?.[99]], [[99, 0, 7], 100, 'fine 99'])
      await data.close()
    }
    const coarse = await openDataset(`cifar:${folder}/cifar2?label=coarse_label`)
    t.strictSame([[...(await coarse.train.load([0, 1, 2])).labels.data], coarse.classes], [[19, 1, 2], 20])
    await coarse.close()
  })
})

t.test('every image format gives the same samples from S3 as from a local folder', { skip: minio.skip }, async t => {
  const folder = t.testdir()
  const write = (name: string, content: Uint8Array | string) => {
    mkdirSync(dirname(join(folder, name)), { recursive: true })
    writeFileSync(join(folder, name), content)
  }
  const photo = (i: number) => `photos/${i % 2 === 0 ? 'cat' : 'big dog'}/${i % 12}.jpg`
  for (let i = 0; i < 12; i++)
    write(
      photo(i),
      await drawImage(16, 16 + i, 3, k => k * i)
        .jpeg()
        .toBuffer()
    )
  // A long list is resolved by listing its folder, and a short one file by file.
  for (const length of [5, 1200]) write(`lists/${length}.txt`, Array.from({ length }, (_, i) => `${photo(i)} ${i % 2}\n`).join(''))
  write('db/data.mdb', gunzipSync(readFileSync(new URL('../../../datasets/lmdb/colour.mdb.gz', import.meta.url))))
  await writeCifarFolder(join(folder, 'cifar'), 2)
  await writeIdxFolder(join(folder, 'idx'), { gzip: true })

  const server = await startMinio(minio.path)
  t.teardown(() => server.close())
  Object.assign(process.env, server.env)
  for (const name of readdirSync(folder, { recursive: true, encoding: 'utf8' }))
    if (statSync(join(folder, name)).isFile()) await server.put(`data/${name}`, readFileSync(join(folder, name)))
  const summarize = async (uri: string) => {
    const data = await openDataset(uri)
    const { inputs, labels } = await data.train.load([4, 0, 3], { training: { seed: 1, epoch: 2 } })
    await data.close()
    return [data.format, data.train.count, data.test.count, data.classNames, labels.data.join(), inputs['data']!.data.join()]
  }
  for (const name of ['photos', 'lists/5.txt', 'lists/1200.txt', 'db', 'cifar', 'idx'])
    t.strictSame(await summarize(`s3://data/${name}?augment=cifar`), await summarize(`${folder}/${name}?augment=cifar`), name)
})
