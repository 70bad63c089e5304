// runs long

import { deepStrictEqual, equal } from 'node:assert'
import { mkdirSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { gzipSync } from 'node:zlib'
import * as fc from 'fast-check'
import t from 'tap'
import { sequenceFileFormat } from '../../../datasets/formats/sequencefile.ts'
import { readExample } from '../../../datasets/formats/tfrecord/example.ts'
import { maskedChecksum, tfrecordFormat } from '../../../datasets/formats/tfrecord.ts'
import type { Format } from '../../../datasets/formats/types.ts'
import { webdatasetFormat } from '../../../datasets/formats/webdataset.ts'
import { openDataset } from '../../../datasets/index.ts'
import { UriOptions } from '../../../datasets/options.ts'
import { RecordSource } from '../../../datasets/records/record-source.ts'
import { createStorage } from '../../../datasets/storage/index.ts'
import { testSeed } from '../../seed.ts'
import { npy } from '../fixtures.ts'
import { drawImage } from '../image-fixtures.ts'
import { plain } from '../tables/read.ts'
import { CODECS, datum, example, int, javaPair, type Member, sequenceFile, tar, text, tfrecord } from './write.ts'

const root = t.testdir()
const RUNS = { seed: testSeed(), numRuns: 25 }
const ids = [0, 1, 2, 3, 4, 5]
const pixelsOf = (i: number) => Uint8Array.from({ length: 75 }, (_, at) => 20 * i + at)
const pngs = await Promise.all(
  ids.map(i =>
    drawImage(5, 5, 3, at => pixelsOf(i)[at])
      .png()
      .toBuffer()
  )
)
let folders = 0

/** Writes files into a new folder, and returns the path of the only file or else of the folder. */
function write(files: Record<string, string | Uint8Array>): string {
  const folder = join(root, String(folders++))
  for (const [name, content] of Object.entries(files)) {
    mkdirSync(dirname(join(folder, name)), { recursive: true })
    writeFileSync(join(folder, name), content)
  }
  const [name, other] = Object.keys(files)
  return other === undefined ? join(folder, name) : folder
}

/** Reads every column of the training split through one format. */
async function read<Details>(format: Format<Details>, files: Record<string, Uint8Array>) {
  const storage = createStorage()
  const [notes, bad]: string[][] = [[], []]
  try {
    const context = { storage, options: new UriOptions(), note: (note: string) => notes.push(note), bad: (line: string) => bad.push(line) }
    const { train } = await format.index(await storage.list(write(files)), context)
    const names = train.fields.map(field => field.name)
    const source = new RecordSource(train, await format.open(structuredClone(train), storage), names)
    const values = await source.read(Array.from({ length: train.count }, (_, id) => id))
    return { columns: Object.fromEntries(names.map(name => [name, Array.from(values[name], plain)])), notes, bad }
  } finally {
    await storage.close()
  }
}

async function load(uri: string) {
  const dataset = await openDataset(uri)
  try {
    const { inputs, labels } = await dataset.train.load(Uint32Array.from({ length: dataset.train.count }, (_, id) => id))
    return { input: Object.values(inputs)[0], labels: [...labels.data], classNames: dataset.classNames, tests: dataset.test.count }
  } finally {
    await dataset.close?.()
  }
}

const samples = ids.flatMap((i): Member[] => [
  [`${i}.png`, pngs[i]],
  [`${i}.cls`, `${i % 2}\n`]
])
const encoded = ids.map(i => example({ 'image/encoded': pngs[i], 'image/class/label': [i % 2], 'image/height': [5], 'image/width': [5] }))
const byClass = ids.map((i): [Buffer, Uint8Array] => [int(i % 2), pngs[i]])
const expected = await load(write({ 'a.tar': tar(samples) }))

await t.test('the same images give the same tensors in every container, recognized from a bare path', async t => {
  t.match(expected, { input: { shape: [6, 3, 5, 5] }, labels: [0, 1, 0, 1, 0, 1] })
  const described = ids.flatMap((i): Member[] => [
    [`a.b/${i}.json`, JSON.stringify({ label: i % 2, url: 'x' })],
    [`a.b/${i}.PNG`, pngs[i]]
  ])
  const raw = (sizes: object) => tfrecord(ids.map(i => example({ image_raw: pixelsOf(i), label: [i % 2], ...sizes })))
  const forms = {
    'images: with an archive': `images:${write({ 'a.tar': tar(samples) })}`,
    'gzipped and plain shards': write({ '0.tar.gz': gzipSync(tar(samples.slice(0, 4))), '1.tar': tar(samples.slice(4)) }),
    'concatenated archives': write({ 'a.tar': Buffer.concat([tar(samples.slice(0, 4)), tar(samples.slice(4))]) }),
    'labels in JSON': write({ '0.tar': tar(described), '0_stats.json': '{}' }),
    'TFRecord without an extension': write({ 'train-00000-of-00002': '', 'train-00001-of-00002': gzipSync(tfrecord(encoded)) }),
    'raw pixels': write({ 'a.tfrecords': raw({ height: [5], width: [5], depth: [3] }) }),
    'raw pixels of a given shape': `${write({ 'a.tfrecords': raw({}) })}?shape=5,5,3`,
    "Spark's folder": write({ _SUCCESS: '', 'part-00000': sequenceFile('Text', []), 'part-00001': sequenceFile('IntWritable', byClass) })
  }
  for (const [form, uri] of Object.entries(forms)) t.strictSame(await load(uri), expected, form)
  await t.rejects(load(write({ 'a.tfrecords': raw({}) })), { message: /'image_raw' .* add --data-option shape=/ })
})

await t.test("CaffeOnSpark's keys and Caffe's Datum give images in Caffe's channel order", async t => {
  const planes = (i: number) => Uint8Array.from({ length: 75 }, (_, at) => pixelsOf(i)[3 * (at % 25) + 2 - Math.floor(at / 25)])
  const pairs = sequenceFile(
    'BytesWritable',
    ids.map(i => [javaPair(`${i}.png`, String(i % 2)), pngs[i]])
  )
  const datums = sequenceFile(
    'Text',
    ids.map(i => [text(`0000${i}`), datum([3, 5, 5], planes(i), i % 2)])
  )
  const found = await load(write({ 'a.seq': pairs }))
  t.strictSame(found.labels, expected.labels)
  t.strictSame(found.input.data.slice(0, 25), expected.input.data.slice(50, 75))
  t.strictSame(await load(write({ 'a.seq': datums })), found)
})

await t.test('class names and splits come from the folders in an archive, and from the files of TFDS', async t => {
  const paths = ['train/dog/dog.0', 'train/cat/cat.1', 'val/dog/dog.2', 'train/cat/cat.3', 'val/cat/cat.4', 'train/dog/dog.5']
  const archive = tar([['./pets/README.md', 'Pets'], ...paths.map((path, i): Member => [`./pets/${path}.png`, pngs[i]])])
  for (const [name, bytes] of Object.entries({ 'pets.tar': archive, 'pets.tgz': gzipSync(archive) })) {
    const { labels, classNames, tests } = await load(write({ [name]: bytes }))
    t.strictSame({ labels, classNames, tests }, { labels: [1, 0, 0, 1], classNames: ['cat', 'dog'], tests: 2 })
  }
  const records = tfrecord(ids.map(i => example({ image: pngs[i], label: [i % 2], id: `n${i}` })))
  const shards = { 'pets-train.tfrecord-00000-of-00001': records, 'pets-test.tfrecord-00000-of-00001': records }
  const tfds = write({ ...shards, 'features.json': '{}', 'dataset_info.json': '{}', 'label.labels.txt': 'dog\ncat\n' })
  t.strictSame(await load(tfds), { ...expected, classNames: ['dog', 'cat'], tests: 6 })
})

await t.test('dots in keys do not join samples, and dots in extensions do not divide them', async t => {
  const shard = (keyOf: (i: number) => string) => ({
    'a.tar': tar(samples.map(([path, bytes], i) => [keyOf(i >> 1) + path.slice(1), bytes]))
  })
  const keys = {
    'one prefix': (i: number) => `img.${i}`,
    'classes and numbers': (i: number) => `${i < 3 ? 'cat' : 'dog'}.${i % 3}`,
    versions: (i: number) => `${i}.v1.${7 * i}`,
    'a single key': (i: number) => (i === 4 ? 'St.Bernard' : `${i}`),
    'a key that extends the one before it': (i: number) => (i === 4 ? '3.5' : `${i}`)
  }
  for (const [name, keyOf] of Object.entries(keys)) t.strictSame(await load(write(shard(keyOf))), expected, name)
  t.match((await read(webdatasetFormat, shard(keys['one prefix']))).notes, [/key was taken to end at the last dot .*: 6$/])
  t.strictSame(await load(`${write(shard(i => `${i}.jpeg`))}?keys=last-dot`), expected, 'a common ending needs the option')

  const namesOf = async (members: Member[]) => {
    const { columns } = await read(webdatasetFormat, { 'a.tar': tar(members) })
    return Object.entries(columns).map(([name, values]) => `${name} ${values.length}`)
  }
  const pairs = ids.flatMap(i =>
    ['left.png', 'left.cls', 'right.png', 'right.cls'].map((name, k): Member => [`${i}.${name}`, samples[k][1]])
  )
  t.strictSame(await namesOf(pairs), ['left.cls 6', 'left.image 6', 'right.cls 6', 'right.image 6'])
  t.strictSame(await namesOf([...samples, ['5.mask.png', pngs[0]]]), ['cls 6', 'image 6', 'mask.image 6'])
})

await t.test('members of an archive that are not samples are counted, and a scattered sample is refused', async t => {
  const extra: Member[] = [
    ['._0.png', 'x'],
    ['link.png', '', '2'],
    ['Makefile', 'x'],
    ['folder/', '', '5']
  ]
  const { columns, notes } = await read(webdatasetFormat, { 'a.tar': tar([samples[0], ...extra, ...samples.slice(1)]) })
  t.strictSame(columns.cls, expected.labels)
  t.match(notes, [/are hidden or metadata: 1$/, /are links .*: 1$/, /have no extension: 1$/])
  const scattered = tar([...samples.slice(1), samples[0]])
  await t.rejects(load(write({ 'a.tar': scattered })), { message: /a\.tar: '0\.png' is not next to .* --sort=name/ })
})

await t.test('all damaged shards are named with positions, and --skip-bad keeps the other samples', async t => {
  const flipped = (bytes: Buffer, at: number) => Buffer.from(bytes.map((byte, i) => (i === at ? byte ^ 1 : byte)))
  const second = encoded[0].length + 16
  const blocks = sequenceFile('IntWritable', byClass, { codec: 'DefaultCodec', block: 2 })
  const cases: [Record<string, Uint8Array>, RegExp, number][] = [
    [
      { 'a.tar': tar(samples).subarray(0, 5000), 'b.tar': flipped(tar(samples), 7170), 'c.tgz': gzipSync(tar(samples)).subarray(0, 99) },
      /a\.tar, byte 4096: .*truncated.*b\.tar, byte 6144: .*header at byte 7168.*c\.tgz: its gzip stream/,
      5
    ],
    [
      { 'a.tfrecord': flipped(tfrecord(encoded), second + 40), 'b.tfrecord': tfrecord(encoded).subarray(0, second + 40) },
      new RegExp(`a\\.tfrecord, byte ${second}: the record's checksum is wrong.*b\\.tfrecord, byte ${second}: .*truncated`),
      6
    ],
    [
      { 'part-0': flipped(blocks, blocks.length - 9), 'part-1': sequenceFile('IntWritable', byClass).subarray(0, -1) },
      /part-0, byte \d+: a block of 2 records cannot be read.*part-1, byte \d+: .*truncated/,
      9
    ]
  ]
  for (const [files, message, kept] of cases) {
    const folder = write(files)
    await t.rejects(load(folder), { name: 'MalformedError', message })
    t.equal((await load(`${folder}?skip-bad`)).labels.length, kept)
  }
  const bzip2 = Buffer.from(blocks.toString('latin1').replace('ss.DefaultCodec', 'ss.a.BZip2Codec'), 'latin1')
  await t.rejects(load(write({ 'a.seq': bzip2 })), { message: /a\.seq: .*'BZip2Codec' is not supported; write the files with Snappy/ })
})

await t.test('the masked checksum matches the header that TensorFlow writes for a record of 24 bytes', async t => {
  t.equal(maskedChecksum(Buffer.from('1800000000000000', 'hex')), Buffer.from('a37f4b22', 'hex').readUInt32LE())
})

const floats = fc.float32Array({ minLength: 2, maxLength: 200, noNaN: true })
const word = fc.string({ unit: fc.constantFrom(...'abcé日 '), minLength: 1, maxLength: 60, size: 'max' })
const rows = fc.array(fc.record({ word, floats, label: fc.integer() }), { minLength: 1, maxLength: 12 })
type Row = { word: string; floats: Float32Array; label: number }
const arrayOf = (row: Row) => npy([row.floats.length], row.floats)

/** Checks that a file gives back what was written, and that a truncated copy gives a prefix of it or an input error. */
async function roundTrip<Details>(format: Format<Details>, bytes: Buffer, columns: Record<string, unknown[]>, cut: number): Promise<void> {
  deepStrictEqual(await read(format, { data: bytes }), { columns, notes: [], bad: [] })
  const partial = await read(format, { data: bytes.subarray(0, cut % bytes.length) }).catch(error => equal(error.exitCode, 2, error))
  for (const [name, values] of Object.entries(partial?.columns ?? {})) deepStrictEqual(values, columns[name].slice(0, values.length))
}

await t.test('tar archives give back what was written', async t => {
  const property = fc.property(rows, fc.constantFrom('gnu', 'pax'), fc.nat(), (list, style, cut) => {
    const members = list.flatMap((row, i): Member[] => [
      [`${row.word}/${row.word}${i}.x.npy`, arrayOf(row)],
      [`${row.word}/${row.word}${i}.json`, JSON.stringify({ a: { b: row.label } })],
      [`${row.word}/${row.word}${i}.txt`, row.word]
    ])
    const columns = { 'x.npy': list.map(row => [...row.floats]), 'a.b': list.map(row => row.label), txt: list.map(row => row.word) }
    return roundTrip(webdatasetFormat, tar(members, style), columns, cut)
  })
  await t.resolves(fc.assert(property, RUNS))
})

await t.test('TFRecord files give back what was written', async t => {
  const property = fc.property(rows, fc.boolean(), fc.nat(), (list, gzip, cut) => {
    const bytes = tfrecord(list.map(row => example({ word: row.word, floats: row.floats, pair: [row.label, 2 ** 40] })))
    const columns = {
      word: list.map(row => row.word),
      floats: list.map(row => [...row.floats]),
      pair: list.map(row => [row.label, 2 ** 40])
    }
    return roundTrip(tfrecordFormat, gzip ? gzipSync(bytes) : bytes, columns, cut)
  })
  await t.resolves(fc.assert(property, RUNS))
})

await t.test('SequenceFiles give back what was written, with every kind of compression', async t => {
  const codec = fc.constantFrom(undefined, ...(Object.keys(CODECS) as (keyof typeof CODECS)[]))
  const options = fc.record({ codec, block: fc.constantFrom(undefined, 1, 5) })
  const property = fc.property(rows, options, fc.nat(), (list, how, cut) => {
    const bytes = sequenceFile(
      'IntWritable',
      list.map(row => [int(row.label), arrayOf(row)]),
      how
    )
    return roundTrip(sequenceFileFormat, bytes, { data: list.map(row => [...row.floats]), label: list.map(row => row.label) }, cut)
  })
  await t.resolves(fc.assert(property, { ...RUNS, numRuns: 50 }))
})

await t.test('a large compressed file is read in several blocks, which leave out its bad records', async t => {
  const value = (i: number) => (i === 4 ? Buffer.from('no sample') : npy([2 ** 18], new Float32Array(2 ** 18).fill(i)))
  const records = Array.from({ length: 14 }, (_, i): [Buffer, Uint8Array] => [int(i % 2), value(i)])
  const { input } = await load(`${write({ 'a.seq': sequenceFile('IntWritable', records, { codec: 'DefaultCodec', block: 3 }) })}?skip-bad`)
  t.strictSame(
    Array.from({ length: input.shape[0] }, (_, i) => input.data[i * 2 ** 18]),
    [0, 1, 2, 3, 5, 6, 7, 8, 9, 10, 11, 12, 13]
  )
})

// The fuzzer does not get past a record's checksum.
await t.test('a damaged tf.Example is parsed or refused as malformed', async t => {
  const valid = example({ text: 'abc', floats: Float32Array.of(1, 2), integers: [-1, 300] })
  const property = fc.property(fc.array(fc.tuple(fc.nat(valid.length - 1), fc.nat(255)), { maxLength: 3 }), changes => {
    const bytes = valid.slice()
    for (const [at, byte] of changes) bytes[at] = byte
    try {
      return readExample(bytes).size <= 3
    } catch (error) {
      return (error as Error).name === 'MalformedError'
    }
  })
  await t.resolves(fc.assert(property, { ...RUNS, numRuns: 1000 }))
})
