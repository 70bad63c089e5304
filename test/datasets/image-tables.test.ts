// Tests images that a table describes, and folders that are not classes.
import { join } from 'node:path'
import t from 'tap'
import { type OpenOptions, openDataset } from '../../datasets/index.ts'
import { drawImage } from './image-fixtures.ts'

const COUNT = 8
const range = Array.from({ length: COUNT }, (_, i) => i)
/** All pixels of image i have the value 10·i, so a sample shows which file it came from. */
const images = await Promise.all(
  range.map(i =>
    drawImage(2, 2, 1, () => 10 * i)
      .png()
      .toBuffer()
  )
)
const pngs = (ids = range, prefix = '') => Object.fromEntries(ids.map(i => [`${prefix}${i}.png`, images[i]!]))
const kind = (i: number) => (i % 2 === 0 ? 'cat' : 'dog')
const csv = (header: string, row: (i: number) => string, ids = range) => [header, ...ids.map(row)].join('\n')
const [even, odd] = [range.filter(i => i % 2 === 0), range.filter(i => i % 2 === 1)]
const EXPECTED = range.map(i => `${i} ${kind(i)}`)

async function open(uri: string, options?: OpenOptions) {
  const dataset = await openDataset(uri, options)
  try {
    const { inputs, labels, count } = await dataset.train.load(Array.from({ length: dataset.train.count }, (_, i) => i))
    const { data } = Object.values(inputs)[0]!
    const sampleAt = (i: number) => `${Math.round((data[(i * data.length) / count]! * 256) / 10)} ${dataset.classNames?.[labels.data[i]!]}`
    return { dataset, samples: Array.from({ length: count }, (_, i) => sampleAt(i)).sort(), notes: (dataset.notes ?? []).join('\n') }
  } finally {
    await dataset.close()
  }
}

t.test('a table with any number of columns is read as the images that it names', async t => {
  const folder = t.testdir({
    ...pngs(),
    images: pngs(range, '00'),
    'three.csv': csv('file_name,label,site', i => `${i}.png,${kind(i)},s${i >> 1}`),
    'last.csv': csv('note;kind;path', i => `"a; ""b""";${kind(i)};${i}.png`),
    'title.csv': csv('sep=,\nfile_name,label,site', i => `${i}.png,${kind(i)},a`),
    'stems.csv': csv('age,image_id,label', i => `${i},00${i},${kind(i)}`),
    'rows.jsonl': range.map(i => JSON.stringify({ label: kind(i), photo: `${i}.png`, site: i })).join('\n'),
    'gaps.csv': csv('file_name,label,site', i => `${i === 5 ? 'gone' : i}.png,${kind(i)},a`),
    'features.csv': csv('file_name,label,size', i => `absent${i}.png,${kind(i)},${i}`)
  })
  for (const uri of ['three.csv', 'last.csv?label=kind', 'title.csv', 'stems.csv', 'rows.jsonl']) {
    t.match(await open(join(folder, uri)), { samples: EXPECTED, notes: /is read as a list of 8 images/ }, uri)
  }
  t.match(await open(`images:${folder}/three.csv,${folder}/rows.jsonl`), { samples: EXPECTED, dataset: { test: { count: COUNT } } })
  await t.rejects(open(join(folder, 'gaps.csv')), { exitCode: 2, message: /gone\.png: there is no such file/ })
  t.equal((await open(join(folder, 'gaps.csv?skip-bad'))).samples.length, COUNT - 1)
  t.equal((await open(join(folder, 'features.csv'))).dataset.format, 'csv', 'a table without its images stays a table')
  t.equal((await open(join(folder, 'three.csv?input=site'))).dataset.format, 'csv', 'and so does one whose other columns are chosen')
})

t.test('a folder is read by its metadata file, unless its class folders say the same', async t => {
  const header = 'file_name,label,site'
  const flat = (ids: number[]) => ({ ...pngs(ids), 'metadata.csv': csv(header, i => `${i}.png,${kind(i)},s${i}`, ids) })
  const folder = t.testdir({
    flat: { ...flat(range), 'spare.png': images[0]! },
    lines: { img: pngs(), 'metadata.jsonl': range.map(i => JSON.stringify({ file_name: `img/${i}.png`, label: kind(i) })).join('\n') },
    splits: { train: flat(range), test: flat([0, 1]) },
    shared: {
      train: pngs(range.slice(0, 6)),
      val: pngs([6, 7]),
      'metadata.csv': csv(header, i => `${i < 6 ? 'train' : 'val'}/${i}.png,${kind(i)},a`)
    },
    batches: { a: pngs([0, 1, 2, 3]), b: pngs([4, 5, 6, 7]), 'metadata.csv': csv(header, i => `${'ab'[i >> 2]}/${i}.png,${kind(i)},a`) },
    classes: {
      cat: pngs(even),
      dog: pngs(odd),
      'metadata.csv': csv('file_name,size', i => `${kind(i)}/${i}.png,${i < 4 ? 'small' : 'big'}`)
    }
  })
  for (const name of ['flat', 'lines', 'splits', 'batches', 'classes'])
    t.strictSame((await open(join(folder, name))).samples, EXPECTED, name)
  t.match(await open(`images:${folder}/flat`), { samples: EXPECTED, notes: /skipped 1 file that is not in metadata\.csv/ })
  t.equal((await open(join(folder, 'splits'))).dataset.test.count, 2)
  t.match(await open(join(folder, 'shared')), { samples: EXPECTED.slice(0, 6), dataset: { test: { count: 2 } } })
  const { dataset } = await open(join(folder, 'classes?label=size'))
  t.strictSame(dataset.classNames, ['big', 'small'])
})

t.test('a folder named train with class folders in it is no class', async t => {
  const classes = () => ({ cat: pngs(even), dog: pngs(odd) })
  const folder = t.testdir({
    unlabeled: { train: classes(), unlabeled: pngs([0]) },
    other: { train: classes(), more: pngs([0]), new: classes() },
    flat: { train: pngs(), unlabelled: pngs([0]) },
    vehicles: { bus: classes(), car: classes(), train: classes() }
  })
  for (const prefix of ['', 'images:']) {
    for (const name of ['unlabeled', 'other']) {
      t.match(await open(`${prefix}${folder}/${name}`), { samples: EXPECTED, notes: /skipped \d+ files? that \w+ not in 'train'/ }, name)
    }
  }
  await t.rejects(open(join(folder, 'flat')), { exitCode: 2, message: /train' has no images in subfolders/ })
  t.match(await open(join(folder, 'vehicles')), { dataset: { classNames: ['bus', 'car', 'train'] }, notes: /train' is read as one class/ })
})
