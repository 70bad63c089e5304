// The databases were written by liblmdb 0.9.24 (mdb_load) in two transactions. Sample i has the bytes i, i + 1, … and the label i mod 3.
import { mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { gunzipSync } from 'node:zlib'
import sharp from 'sharp'
import t, { type Test } from 'tap'
import { createRng, GradmeshError } from '../../common/index.ts'
import { readDatum } from '../../datasets/formats/datum.ts'
import { openDataset } from '../../datasets/index.ts'
import { testSeed } from '../seed.ts'
import { leafDatabase } from './fixtures.ts'

const seed = testSeed()
t.comment('seed', seed)

const database = async (name: string) => gunzipSync(await readFile(new URL(`lmdb/${name}.mdb.gz`, import.meta.url)))

/** A folder with two databases. */
async function folder(t: Test, train: Uint8Array, test: Uint8Array): Promise<string> {
  const made = await mkdtemp(join(tmpdir(), 'gradmesh-lmdb-'))
  t.teardown(() => rm(made, { recursive: true }))
  for (const [name, bytes] of [
    ['x_train_lmdb', train],
    ['x_test_lmdb', test]
  ] as const) {
    await mkdir(join(made, name))
    await writeFile(join(made, name, 'data.mdb'), bytes)
  }
  return made
}

t.test('Caffe databases are read in key order, with small and large samples', async t => {
  for (const [name, count, shape] of [
    ['grey', 200, [1, 4, 4]],
    ['colour', 9, [3, 32, 32]]
  ] as const) {
    const bytes = await database(name)
    const made = await folder(t, bytes, bytes)
    const data = await openDataset(`lmdb:${made}`)
    const two = await openDataset('lmdb:x_train_lmdb,x_test_lmdb', { dataRoots: [made] })
    t.strictSame(two.fingerprint, data.fingerprint, 'by their own names, too')
    t.strictSame([data.train.count, data.test.count, data.shape, data.classes], [count, count, shape, 3])
    const size = shape[0] * shape[1] * shape[2]
    const [into, labels] = [new Float32Array(count * size), new Int32Array(count)]
    data.train.read(
      Array.from({ length: count }, (_, i) => i),
      into,
      labels
    )
    t.strictSame(
      [...labels],
      Array.from({ length: count }, (_, i) => i % 3)
    )
    const { mean, scale } = data.scaling!
    const wrong = into.findIndex((v, at) => {
      const [i, k] = [Math.floor(at / size), at % size]
      return Math.abs(v - (((i + k) % 256) - mean[Math.floor((k * shape[0]) / size)]!) * scale) > 1e-5
    })
    t.equal(wrong, -1, 'every byte is where it was')
  }
})

t.test('a damaged database is reported by name and never hangs', async t => {
  const sound = await database('grey')
  const good = await database('colour')
  const refused = async (train: Uint8Array, message: RegExp) =>
    await t.rejects(openDataset(`lmdb:${await folder(t, train, sound)}`), { exitCode: 2, message })
  await refused(good, /x_test_lmdb.*samples are 1×4×4, but those of .*x_train_lmdb.* 3×32×32/)
  await refused(sound.subarray(0, 9000), /x_train_lmdb.data\.mdb: is truncated/)
  await refused(Buffer.alloc(10_000), /is not a 64-bit LMDB database/)
  const rng = createRng(seed)
  const made = await folder(t, sound, sound)
  for (let i = 0; i < 60; i++) {
    const bytes = Uint8Array.from(sound)
    for (let k = 0; k < 4; k++) bytes[rng.int(3) === 0 ? rng.int(200) : rng.int(bytes.length)] = rng.int(256)
    await writeFile(join(made, 'x_train_lmdb', 'data.mdb'), bytes)
    try {
      await openDataset(`lmdb:${made}`)
    } catch (error) {
      if (!(error instanceof GradmeshError)) throw error
    }
  }
})

t.test('a Datum is parsed, or rejected with a clear message', async t => {
  const datum = (...bytes: number[]) => readDatum(Uint8Array.from([8, 1, 16, 1, 24, 2, 34, 2, 7, 9, ...bytes]), 'it')
  t.match(datum(40, 5), { shape: [1, 1, 2], data: Uint8Array.of(7, 9), label: 5, encoded: false })
  t.match(datum(56, 1), { encoded: true })
  t.throws(() => datum(16, 3), { message: /2 bytes, which does not match its shape 1×3×2/ })
  t.throws(() => datum(42, 200), { message: /truncated/ })
})

/** A Datum as `convert_imageset --encoded` writes it, with the image file and the class but no size. */
async function encoded(pixels: number[], channels: 1 | 3, label: number): Promise<Uint8Array> {
  const raw = { width: 2, height: pixels.length / 2 / channels, channels }
  const image = sharp(Uint8Array.from(pixels), { raw })
  const png = await (channels === 1 ? image.toColourspace('b-w') : image).png().toBuffer()
  return Uint8Array.from([34, (png.length & 127) | 128, png.length >> 7, ...png, 40, label, 56, 1])
}

t.test('encoded images are decoded to BGR or greyscale, in memory and on disk', async t => {
  const colours = [
    [1, 2, 3, 4, 5, 6],
    [7, 8, 9, 10, 11, 12]
  ]
  const colour = leafDatabase(await Promise.all(colours.map((pixels, i) => encoded(pixels, 3, i))))
  const made = await folder(t, colour, leafDatabase([await encoded(colours[1]!, 3, 1), await encoded([7, 9], 1, 0)]))
  const inMemory = await openDataset(`lmdb:${made}`)
  const cache = join(made, 'cache')
  const onDisk = await openDataset(`lmdb:${made}`, { cache, storedFrom: 0 })
  t.strictSame(onDisk.fingerprint, inMemory.fingerprint)
  for (const data of [inMemory, onDisk]) {
    t.strictSame([data.shape, data.train.count, data.classes], [[3, 1, 2], 2, 2])
    const [into, labels] = [new Float32Array(12), new Int32Array(2)]
    data.train.read([0, 1], into, labels)
    const { mean, scale } = data.scaling!
    const bytes = Array.from(into, (x, i) => Math.round(x / scale + mean[Math.floor(i / 2) % 3]!))
    t.strictSame(
      [bytes, [...labels]],
      [
        [3, 6, 2, 5, 1, 4, 9, 12, 8, 11, 7, 10],
        [0, 1]
      ]
    )
    data.test.read([1], into, labels)
    const among = Array.from(into.subarray(0, 6), (x, i) => Math.round(x / scale + mean[Math.floor(i / 2)]!))
    t.strictSame(among, [7, 9, 7, 9, 7, 9], 'a grey one among them')
    await data.close?.()
  }
  const grey = leafDatabase([await encoded([5, 6, 7, 8], 1, 0)])
  // The other split has the same 1×2×2 pixels, but is not encoded.
  const plain = leafDatabase([Uint8Array.of(8, 1, 16, 2, 24, 2, 34, 4, 5, 6, 7, 8, 40, 0)])
  const mixed = await openDataset(`lmdb:${await folder(t, plain, grey)}`, { cache, storedFrom: 0 })
  const [a, b] = [mixed.train, mixed.test].map(split => {
    const into = new Float32Array(4)
    split.read([0], into, new Int32Array(1))
    return [...into].map(x => x * 256)
  })
  t.strictSame(
    [mixed.shape, a, b],
    [
      [1, 2, 2],
      [5, 6, 7, 8],
      [5, 6, 7, 8]
    ]
  )
  await mixed.close?.()
  await t.rejects(openDataset(`lmdb:${await folder(t, leafDatabase([Uint8Array.of(34, 1, 7, 40, 0, 56, 1)]), grey)}`), {
    name: 'MalformedError',
    message: /x_train_lmdb.data\.mdb, sample 0: it cannot be decoded as an image/
  })
})

/** Opens a dataset and returns all of its training samples. */
async function loadAll(uri: string) {
  const data = await openDataset(uri)
  const { inputs, labels } = await data.train.load(Array.from({ length: data.train.count }, (_, i) => i))
  await data.close()
  return { data, values: [...inputs['data']!.data], labels: [...labels.data] }
}

t.test('the standard preset gives the same samples, also from a single database', async t => {
  const mixed = leafDatabase([await encoded([1, 2, 3, 4, 5, 6], 3, 1), Uint8Array.of(8, 3, 16, 1, 24, 2, 34, 6, 1, 2, 3, 4, 5, 6, 40, 0)])
  for (const bytes of [await database('grey'), await database('colour'), mixed]) {
    const made = await folder(t, bytes, bytes)
    const [classic, streamed] = [await loadAll(`lmdb:${made}`), await loadAll(made)]
    t.strictSame(
      [streamed.data.shape, streamed.labels, streamed.data.test.count],
      [classic.data.shape, classic.labels, classic.labels.length]
    )
    t.ok(streamed.values.every((value, i) => Math.abs(value - classic.values[i]!) < 1e-3))
    const single = await loadAll(`lmdb:${made}/x_train_lmdb`)
    t.strictSame([single.labels, single.data.test.count], [classic.labels, 0])
  }
})

t.test('float_data is read unscaled, whether it is packed or not', async t => {
  const float = (value: number) => [...new Uint8Array(Float32Array.of(value).buffer)]
  const shape = [8, 2, 16, 1, 24, 1]
  const repeated = Uint8Array.from([...shape, 40, 1, 53, ...float(-1.5), 53, ...float(300)])
  const packed = Uint8Array.from([...shape, 50, 8, ...float(0.25), ...float(7)])
  const made = await folder(t, leafDatabase([repeated, packed]), leafDatabase([packed]))
  const { data, values, labels } = await loadAll(`lmdb:${made}/x_train_lmdb,${made}/x_test_lmdb`)
  t.strictSame([data.shape, values, labels, data.test.count], [[2, 1, 1], [-1.5, 300, 0.25, 7], [1, 0], 1])
})
