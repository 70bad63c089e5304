// runs long
// starts threads
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { gunzipSync } from 'node:zlib'
import { create, toBinary } from '@bufbuild/protobuf'
import sharp from 'sharp'
import t from 'tap'
import { dataLines } from '../../cli/terminal/data-summary.ts'
import {
  type DataBatch,
  DESCRIPTION_KEY,
  describeDataset,
  type ModelDescription,
  type OpenOptions,
  openDataset,
  openInBackground,
  parseDescription,
  preprocessingDigests,
  type Split,
  summarize
} from '../../datasets/index.ts'
import { ModelProtoSchema } from '../../models/onnx/pb/onnx_pb.ts'
import { checkPreprocessing } from '../../training/job/data.ts'
import { preprocessingWarnings, pretrainedInputsOf } from '../../training/model/pretrained-inputs.ts'
import { npy, writeCifarFolder, writeIdxFolder } from './fixtures.ts'

const root = t.testdir()
const range = (n: number) => Array.from({ length: n }, (_, i) => i)
const all = (split: Split): Promise<DataBatch> => split.load(range(split.count))
const rows = ({ count, inputs, labels }: DataBatch) => {
  const { data } = Object.values(inputs)[0]!
  const [size, width] = [data.length / count, labels.data.length / count]
  return range(count).map(i => `${data.subarray(i * size, (i + 1) * size)} ${labels.data.subarray(i * width, (i + 1) * width)}`)
}

function write(name: string, content: string | Uint8Array): string {
  mkdirSync(dirname(join(root, name)), { recursive: true })
  writeFileSync(join(root, name), content)
  return join(root, name)
}

function jpeg(seed: number, width = 12, height = 10): Promise<Buffer> {
  const pixels = Uint8Array.from({ length: 3 * width * height }, (_, i) => (i * (seed + 7) + seed * 31) % 256)
  return sharp(pixels, { raw: { width, height, channels: 3 } })
    .jpeg()
    .toBuffer()
}

async function describe(uri: string): Promise<ModelDescription> {
  const dataset = await openDataset(uri)
  await dataset.close()
  return parseDescription(JSON.stringify(describeDataset(dataset, 'softmax-ce')))
}

/** Reads the test split of new data, or its only split. */
async function read(uri: string, describedBy: ModelDescription | undefined, options: OpenOptions = {}) {
  const dataset = await openDataset(uri, { describedBy, ...options })
  try {
    const split = dataset.test.count > 0 ? dataset.test : dataset.train
    const batch = await all(split)
    return { dataset, batch, labels: [...batch.labels.data], ids: await split.ids(range(split.count)) }
  } finally {
    await dataset.close()
  }
}

for (const [label, name] of ['cat', 'dog', 'fox'].entries()) {
  for (const i of range(12)) write(`pets/${name}/${i}.jpg`, await jpeg(20 * label + i))
}
const pets = join(root, 'pets')
const patients = write(
  'patients.csv',
  `age,ward,diagnosis\n${range(40)
    .map(i => `${20 + i},${['007', 'B', 'C'][i % 3]},${i % 2 ? 'well' : 'ill'}\n`)
    .join('')}`
)
const story = write('story.txt', 'the quick brown fox jumps over the lazy dog. '.repeat(20))

t.test('the training data gives the values and the test split that training had', async t => {
  const [idx, cifar] = [await writeIdxFolder(join(root, 'idx')), await writeCifarFolder(join(root, 'cifar'))]
  const database = gunzipSync(readFileSync(new URL('./lmdb/colour.mdb.gz', import.meta.url)))
  for (const split of ['train', 'test']) write(`lmdb/${split}_lmdb/data.mdb`, database)
  const uris = [
    `lmdb:${join(root, 'lmdb')}`,
    'digits?train=20&test=10',
    'digits?train=20&test=10&size=16&normalize=symmetric&flip',
    'shapes32?train=20&test=10&validation=4',
    'fables?train=4&test=4&length=8',
    `images:${pets}`,
    `images:${pets}?height=6&width=7&bgr=1`,
    `images:${pets}?channels=1&validation=3`,
    `${pets}?size=8&augment=cifar&test-fraction=0.25`,
    `idx:${idx}`,
    `cifar:${cifar}`,
    `text:${story}?length=8`,
    `${patients}?label=diagnosis&test-fraction=0.2`
  ]
  for (const uri of uris) {
    const [trained, description] = [await read(uri, undefined), await describe(uri)]
    for (const given of new Set([uri, uri.split('?')[0]!])) {
      const { dataset, batch } = await read(given, description)
      t.same(rows(batch).sort(), rows(trained.batch).sort(), given.replaceAll(root, ''))
      t.same([dataset.classNames, dataset.inputs, dataset.labelled], [trained.dataset.classNames, trained.dataset.inputs, true])
    }
  }
})

t.test('images of any size are read with or without labels, and classes are matched by name', async t => {
  const description = await describe(`images:${pets}`)
  const photo = write('photos/b.jpg', await jpeg(1, 50, 31))
  const other = write('photos/a.jpg', await jpeg(2, 5, 9))
  t.match(await read(photo, description), {
    ids: [photo],
    dataset: { labelled: false },
    batch: { inputs: { data: { shape: [1, 3, 10, 12] } } }
  })
  t.match(await read(dirname(photo), description), { ids: [other, photo], labels: [-1, -1] })
  t.match(await read(photo, undefined, { labelsOptional: true }), { ids: [photo], dataset: { labelled: false } })

  for (const i of range(11)) write(`new/fox/${i}.jpg`, await jpeg(i))
  t.same((await read(join(root, 'new'), description)).labels, new Array(11).fill(2), 'no image of new data is held out')
  write('new/owl/0.jpg', await jpeg(0))
  await t.rejects(read(join(root, 'new'), description), /has the class 'owl', which the model was not trained on; its classes are 'cat'/)
  t.equal((await read(`${join(root, 'new')}?skip-bad`, description)).labels.length, 11)
  t.equal((await read(join(root, 'new'), description, { labels: 'none' })).ids.length, 12)
  t.same((await read(join(root, 'new'), description, { labels: 'own' })).dataset.classNames, ['fox', 'owl'])

  const grey = await read(photo, await describe('digits?train=2&test=2'))
  t.same(grey.batch.inputs['data']!.shape, [1, 1, 28, 28])
  await t.rejects(read(patients, description), /the model takes images, but .* has none/)
  await t.rejects(read('shapes32?train=2&test=2', description), /'shapes32' has the class/)
})

t.test('the columns of a table are found by name', async t => {
  const description = await describe(`${patients}?label=diagnosis`)
  const expected = rows((await read(patients, description)).batch)
  const lines = write('new.jsonl', '{"diagnosis":"well","ward":"B","extra":1,"age":21}\n{"diagnosis":"well","ward":"007","age":23}\n')
  t.same(rows((await read(lines, description)).batch), [expected[1], expected[3]])
  const unlabelled = await read(write('one.csv', 'Ward,age\n007,20\n'), description)
  t.same([rows(unlabelled.batch), unlabelled.ids], [[expected[0]!.replace(/0$/, '-1')], [0]])
  t.same((await read(`${patients}?test-fraction=0.05`, description)).ids.length, 2)
  t.match((await read(write('ward.csv', 'age,ward\n1,Z\n2,B\n'), description)).dataset.notes, [/in 1 of 2 rows, 'ward' has a category/])
  t.same((await read(`${write('named.csv', 'age,ward,truth\n1,B,well\n')}?label=truth`, description)).labels, [1])

  await t.rejects(read(write('a.csv', 'age,diagnosis\n1,ill\n'), description), /the model needs the column 'ward'/)
  await t.rejects(read(write('b.csv', 'age,ward,diagnosis\n1,B,dead\n'), description), /has the class 'dead'/)
  await t.rejects(read(write('c.jsonl', '{"age":[1,2],"ward":"B"}\n'), description), /takes numbers, but 'age' in .* holds arrays/)
})

t.test('arrays must have the shape of the training data', async t => {
  write('arrays/x.npy', npy([6, 4], Float32Array.from(range(24))))
  write('arrays/y.npy', npy([6], Int32Array.from([0, 1, 0, 1, 0, 1])))
  const description = await describe(join(root, 'arrays'))
  const { batch } = await read(write('samples.npy', npy([1, 4], Float32Array.of(1, 2, 3, 4))), description)
  t.same(rows(batch), ['1,2,3,4 -1'])
  await t.rejects(read(write('wide.npy', npy([1, 5], new Float32Array(5))), description), /shape \[4\], but .* shape \[5\]/)
})

t.test('a text model keeps its vocabulary or tokenizer', async t => {
  const description = await describe(`text:${story}?length=4`)
  const { labels } = await read(write('short.txt', 'lazy fox.'), description)
  t.equal(labels.map(label => description.classNames![label]).join(''), 'azy fox.')
  await t.rejects(read(write('loud.txt', 'lazy fox!'), description), /has the character '!'/)

  const vocab = { '[UNK]': 0, the: 1, fox: 2, dog: 3 }
  const model = { type: 'WordLevel', vocab, unk_token: '[UNK]' }
  const tokenizer = write(
    'tokenizer.json',
    JSON.stringify({ version: '1.0', added_tokens: [], pre_tokenizer: { type: 'Whitespace' }, model })
  )
  const subwords = await describe(`${story}?length=2&tokenizer=${tokenizer}`)
  write('tokenizer.json', '')
  t.same(rows((await read(write('words.txt', 'dog the fox'), subwords)).batch), ['3,1 1,2'])
})

t.test('data that is opened in the background has ids too', async t => {
  const dataset = await openInBackground(`${patients}?test-fraction=0.5`, { describedBy: await describe(`${patients}?label=diagnosis`) })
  t.teardown(() => dataset.close())
  const ids = [...(await dataset.train.ids(range(20))), ...(await dataset.test.ids(range(20)))]
  t.same(new Set(ids), new Set(range(40)))
})

t.test('a resumed run refuses data that would scramble its inputs, and warns of other changes', async t => {
  const open = async (text: string) => (await read(write('resumed.csv', text), undefined)).dataset
  const saved = preprocessingDigests(await open('a,b,label\n1,x,no\n2,y,yes\n'))
  const check = async (text: string) => checkPreprocessing(saved, await open(text))
  t.same(await check('a,b,label\n2,x,no\n1,y,yes\n'), [])
  t.match(await check('a,b,label\n5,x,no\n9,y,maybe\n'), [/other means/, /other class names/])
  await t.rejects(check('b,a,label\nx,1,no\ny,2,yes\n'), /other columns, categories/)
  await t.rejects(check('a,b,label\n1,x,no\n2,z,yes\n'), /other columns, categories/)
})

t.test('sorting a table is not taken for a change of its scaling', async t => {
  const open = async (values: number[]) => {
    const lines = values.map(value => `${value},${value > 0 ? 'yes' : 'no'}\n`)
    return (await read(write('sorted.csv', `a,label\n${lines.join('')}`), undefined)).dataset
  }
  const values = [0.1, -0.7, 0.3, 1.9, -1.3, 0.6, -0.9]
  const saved = preprocessingDigests(await open(values))
  const sorted = await open(values.toSorted((a, b) => a - b))
  t.not(preprocessingDigests(sorted).scaling, saved.scaling, 'the statistics differ in their last bits')
  t.same(checkPreprocessing(saved, sorted), [])
  t.match(checkPreprocessing(saved, await open(values.map(value => value + 0.001))), [/other means/])
})

/** Returns the inputs that a job finds in a model that was trained on `uri`. */
async function pretrainedOn(uri: string) {
  const metadataProps = [{ key: 'job' }, { key: DESCRIPTION_KEY, value: JSON.stringify(await describe(uri)) }]
  const model = create(ModelProtoSchema, { irVersion: 8n, graph: { name: 'x'.repeat(300) }, metadataProps })
  return await pretrainedInputsOf(write('pretrained.onnx', toBinary(ModelProtoSchema, model)), undefined)
}

t.test("a table for fine-tuning is encoded as the model's was, and has its own classes", async t => {
  const pretrainedInputs = await pretrainedOn(write('pretraining.csv', 'a,b,c,label\n1,x,0,no\n3,y,4,yes\n'))
  const open = async (text: string, options = '') => {
    const dataset = await openDataset(write('tuning.csv', text) + options, { pretrainedInputs })
    t.teardown(() => dataset.close())
    return { dataset, rows: rows(await all(dataset.train)), warnings: preprocessingWarnings(pretrainedInputs, dataset) }
  }
  const reordered = 'c,b,a,label\n6,y,5,cat\n6,y,7,dog\n6,y,2,eel\n'
  const kept = await open(reordered)
  t.same([kept.rows, kept.warnings], [['3,0,1,2 0', '5,0,1,2 1', '0,0,1,2 2'], []])
  t.match(kept.dataset.notes, [/of the model's earlier training/])
  t.match(dataLines(summarize(kept.dataset))[1], /standardized/)
  const raw = await open(reordered, '?standardize=0')
  t.same([raw.rows[0], summarize(raw.dataset).standardized], ['5 0', undefined])
  for (const { warnings } of [raw, await open('p,q,label\n1,2,no\n3,5,yes\n')]) t.match(warnings, [/input columns \('a', 'b', 'c'\)/])
  t.equal(await pretrainedInputsOf(write('damaged.onnx', 'not a model'), undefined), undefined)
})

t.test('images for fine-tuning that are scaled differently get a warning, whose options remove it', async t => {
  const uri = 'shapes32?train=2&test=2'
  const pretrained = await pretrainedOn(`${uri}&normalize=imagenet&bgr=1`)
  const [warning] = preprocessingWarnings(pretrained, await openDataset(uri))
  const options = warning!.split(' --data-option ').slice(1)
  t.same(options, ['bgr=1', 'mean=0.485,0.456,0.406', 'std=0.229,0.224,0.225'])
  t.same(preprocessingWarnings(pretrained, await openDataset([uri, ...options].join('&'))), [])
})

t.test('a damaged or newer description is refused', async t => {
  const description = await describe('digits?train=2&test=2')
  t.throws(() => parseDescription('{'), /is damaged: it is not JSON/)
  t.throws(() => parseDescription(JSON.stringify({ ...description, preprocessing: {} })), /'preprocessing' is missing or invalid/)
  t.throws(() => parseDescription(JSON.stringify({ ...description, version: 4 })), /upgrade gradmesh/)
})
