// Tests data that a new user is likely to bring: it is either read as meant, or a message names the fix.
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import t from 'tap'
import { describeDataset } from '../../datasets/description.ts'
import { openDataset } from '../../datasets/index.ts'
import type { OpenOptions } from '../../datasets/types.ts'

const folder = mkdtempSync(join(tmpdir(), 'gradmesh-advice-'))
t.teardown(() => rmSync(folder, { recursive: true }))

function write(name: string, contents: string): string {
  const path = join(folder, name)
  mkdirSync(dirname(path), { recursive: true })
  writeFileSync(path, contents)
  return path
}

function table(name: string, header: string, row: (i: number) => string, count = 30): string {
  return write(name, `${[header, ...Array.from({ length: count }, (_, i) => row(i))].join('\n')}\n`)
}

async function open(uri: string, options?: OpenOptions) {
  const dataset = await openDataset(uri, options)
  try {
    const { labels } = await dataset.train.load([0, 1, 2])
    return { dataset, labels: [...labels.data], notes: (dataset.notes ?? []).join('\n') }
  } finally {
    await dataset.close()
  }
}

t.test('targets that are far from 1 get a suggested scale, which travels with the model', async t => {
  const row = (i: number) => `${i},${100_000 + 5000 * i},${(i + 1) / 1e6}`
  const house = table('house.csv', 'area,price,tiny', row)
  const large = /'price' range from 100000 to 245000.*target-scale=100000 /
  t.match((await open(`${house}?label=price&task=regression`)).notes, large)
  t.match((await open(`${house}?label=tiny`)).notes, /target-scale=0.00001 /)
  const { dataset, labels, notes } = await open(`${house}?label=price&target-scale=1e5`)
  t.same(labels, [1, 1.05, 1.1].map(Math.fround))
  t.notMatch(notes, /target-scale/)
  t.same((await open(table('new.csv', 'area,price,tiny', row), { describedBy: describeDataset(dataset) })).labels, labels)
  const arrays = write('arrays.jsonl', [1, 2, 3].map(i => `{"x":${i},"y":[${i}000,500]}`).join('\n'))
  t.same((await open(`${arrays}?target-scale=1000`)).labels, [1, 0.5, 2, 0.5, 3, 0.5])
  await t.rejects(open(`${house}?label=price&target-scale=0`), { exitCode: 2, message: /must be a positive number/ })
  await t.rejects(open(`${house}?label=area&task=classification&target-scale=2`), { exitCode: 2, message: /read as classes/ })
})

t.test('a test split with only placeholders for labels is not used', async t => {
  const train = table('split/train.csv', 'x,label', i => `${i},${i % 2}`)
  for (const placeholder of ['-1', '']) {
    const test = table('split/test.csv', 'x,label', i => `${i},${placeholder}`)
    const { dataset, notes } = await open(dirname(train))
    t.equal(dataset.test.count, 0)
    t.match(notes, /test.csv has no labels, so it is not used/)
    await t.rejects(open(`${train},${test}`), { exitCode: 2, message: /has no labels; .*--test-fraction/ })
  }
  table('split/train.csv', 'x,label', i => `${i},${i % 2 ? 1 : -1}`)
  table('split/test.csv', 'x,label', i => `${i},-1`)
  t.equal((await open(dirname(train))).dataset.test.count, 30, 'where −1 is a class, the split stays')
})

t.test('a list of images may have a header, class names and no extensions', async t => {
  for (let i = 0; i < 30; i++) write(`kaggle/train/i${i}.${i < 15 ? 'pgm' : 'png'}`, 'P5 2 2 255 abcd')
  const list = (name: string, header: string, row: (i: number) => string) => open(table(`kaggle/${name}`, header, row, 15))
  for (const { dataset, labels } of [
    await list('train/comma.txt', 'filename,label', i => `i${i}.pgm,${i % 3}`),
    await list('train/space.txt', 'filename label', i => `i${i}.pgm ${i % 3}`),
    await list('train.csv', '"filename","label"', i => `"i${i}.pgm",${i % 3}`),
    await list('labels.csv', 'id,label', i => `i${i + 15},${i % 3}`)
  ]) {
    t.same([dataset.format, dataset.train.count, labels], ['images', 15, [0, 1, 2]])
  }
  const { dataset } = await list('train.csv', 'image;breed', i => `i${i}.pgm;${i % 2 ? 'pug' : 'great dane'}`)
  t.same(dataset.classNames, ['great dane', 'pug'])
  t.equal((await list('train.csv', 'name,label', i => `n${i % 3},${i % 2}`)).dataset.format, 'csv', 'a table without images stays one')
  const fractions = list('train.csv', 'image,score', i => `i${i}.pgm,${i}.5`)
  await t.rejects(fractions, { exitCode: 2, message: /train.csv:2: expected an image path followed by a class/ })
  t.match((await list('train.csv', 'image,size,label', i => `i${i}.pgm,${i},${i % 2}`)).notes, /is read as a list of 15 images/)
})

t.test('values that are probably not meant as they are read get a warning', async t => {
  const notesOf = async (header: string, row: (i: number) => string, count?: number) =>
    (await open(table('t.csv', header, row, count))).notes
  t.match(await notesOf('x,label', i => `${i},${['yes', 'no', 'Yes'][i % 3]}`), /'Yes' and 'yes' count as different classes/)
  t.match(await notesOf('x,weight,label', i => `${i},${50 + (i % 9)} kg,${i % 2}`), /'weight' is read as text.*remove 'kg'/)
  t.match(await notesOf('x,label', i => `${i},${(10 + (i % 28)) * 10_000}`, 200), /the 28 different numbers.*--loss mse/)
  t.equal(await notesOf('x,label', i => `${i},${i % 28}`, 200), '')
  const train = table('people.csv', 'sex,label', i => `${i % 2 ? 'male' : 'female'},${i % 3}`)
  const test = table('others.csv', 'sex,label', i => `${i % 3 ? 'female' : 'Male'},${i % 3}`)
  t.match((await open(`${train},${test}`)).notes, /in 10 of 30 test records, column 'sex'.*'Male' \(training has 'male'\)/)
})

t.test('a column of sentences points to --tokenizer', async t => {
  const reviews = table('reviews.csv', 'review,label', i => `film number ${i} was good,${i % 2 ? 'pos' : 'neg'}`)
  await t.rejects(open(reviews), { exitCode: 2, message: /the text in 'review', pass --tokenizer/ })
})

t.test('a row with a single unit is skipped, but a record with a stray word is reported', async t => {
  const withRow = (row: string) =>
    open(table('units.csv', `age,price,city,label\n${row}`, i => `${i},${i}.5,c${i % 3},${i % 2 ? 'yes' : 'no'}`))
  for (const row of ['-,$,,', ',EUR,,', '-,[EUR],name,class']) t.equal((await withRow(row)).dataset.train.count, 30, row)
  await t.rejects(withRow(',twelve,c1,yes'), { exitCode: 2, message: /'twelve' among numbers/ })
})

t.test('the label of ignore-label is no class, and stays ignored in new data for the model', async t => {
  for (const [name, ignored, classes] of [
    ['high', 255, ['0', '1']],
    ['negative', -100, ['1', '2']],
    ['sparse', 9999, ['5000', '7000']],
    ['names', -1, ['cat', 'dog']]
  ] as const) {
    const row = (i: number) => `${i},${[...classes, ignored][i % 3]}`
    const { dataset, labels, notes } = await open(`${table(`${name}.csv`, 'x,label', row)}?ignore-label=${ignored}`)
    const expected = name === 'negative' ? [1, 2, -1] : [0, 1, -1]
    t.same([labels, dataset.classes], [expected, expected[1] + 1], name)
    t.match(notes, `10 of 30 labels in 'label' are ${ignored}, so they count for neither loss nor accuracy`)
    t.same((await open(table(`new-${name}.csv`, 'x,label', row), { describedBy: describeDataset(dataset) })).labels, expected)
  }
  const masks = write('masks.jsonl', [0, 1, 2].map(i => `{"x":[${i},1],"label":[${i},255]}`).join('\n'))
  const { dataset, labels } = await open(`${masks}?ignore-label=255`)
  t.same([labels, dataset.classes], [[0, -1, 1, -1, 2, -1], 3])

  write('list/a.pgm', 'P5 1 1 255 x')
  const list = write('list/all.txt', 'a.pgm -1\na.pgm 1\na.pgm 0\n')
  t.match(await open(`${list}?ignore-label=-1&test-fraction=0`), { labels: [-1, 1, 0], dataset: { classes: 2 } })
  await t.rejects(open(list), { exitCode: 2, message: /all.txt:1: expected an image path followed by a class number/ })

  const digits = 'digits?train=3&test=1'
  const [first, ...rest] = (await open(digits)).labels
  const masked = await open(`${digits}&ignore-label=${first}`)
  t.same(masked.labels, [-1, ...rest.map(label => (label === first ? -1 : label))])
  t.same((await open(digits, { describedBy: describeDataset(masked.dataset) })).labels, masked.labels)

  const prices = table('prices.csv', 'x,label', i => `${i},${i + 0.5}`)
  await t.rejects(open(`${prices}?ignore-label=0`), { exitCode: 2, message: /applies to classes/ })
  await t.rejects(open(`${prices}?ignore-label=x`), { exitCode: 2, message: /must be a whole number/ })
  await t.rejects(open(`${table('void.csv', 'x,label', i => `${i},7`)}?ignore-label=7`), { exitCode: 2, message: /every label/ })
})
