// Tests which files of a folder are read, and what is said about them.
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { dataLines } from '../../cli/terminal/data-summary.ts'
import { describeDataset, type OpenOptions, openDataset, summarize } from '../../datasets/index.ts'
import { tone, wav } from './audio-fixtures.ts'

const range = (count: number) => Array.from({ length: count }, (_, i) => i)
const table = (rows: number) => ['x,label', ...range(rows).map(i => `${rows + i / 7},${i % 2}`)].join('\n')
const STORED = { isStoredUri: true }

/** tap refuses contents in which one object occurs twice. */
function folderWith(t: Test, contents: object): string {
  const copy = (value: unknown): any =>
    typeof value === 'string' || Buffer.isBuffer(value)
      ? value
      : Object.fromEntries(Object.entries(value!).map(([name, item]) => [name, copy(item)]))
  return t.testdir(copy(contents))
}

async function open(uri: string, options?: OpenOptions) {
  const dataset = await openDataset(uri, options)
  await dataset.close()
  const lines = dataLines(summarize(dataset)).join('\n')
  return { dataset, counts: [dataset.train.count, dataset.test.count], notes: dataset.notes!.join('\n'), lines }
}

t.test('only the files that a Spark streaming query has committed are read', async t => {
  const batch = (...paths: string[]) =>
    ['v1', ...paths.map(path => JSON.stringify({ path: `hdfs://old/sink/${path}`, action: 'add' }))].join('\n')
  const parts = { 'at=1%3A0': { 'part-0-a.csv': table(2), 'part-0-failed.csv': table(16) }, 'at=2': { 'part-0-b.csv': table(4) } }
  const log = { 8: batch('at=2/part-0-gone.csv'), '9.compact': batch('at=1%253A0/part-0-a.csv'), 10: batch('at=2/part-0-b.csv') }
  const folder = folderWith(t, {
    sink: { ...parts, _spark_metadata: log },
    partial: { 'at=2': parts['at=2'], _spark_metadata: log },
    damaged: { ...parts, _spark_metadata: { 0: 'v1\n{"path' } }
  })
  const { counts, notes, dataset } = await open(join(folder, 'sink'))
  t.match({ counts, notes }, { counts: [6, 0], notes: /skipped 1 file that is uncommitted.*part-0-failed/ })
  t.same((await open(dataset.uri, STORED)).counts, [6, 0])
  t.same((await open(join(folder, 'sink/at=1%3A0'))).counts, [2, 0])
  t.same((await open(join(folder, 'sink/*/*.csv'))).counts, [6, 0])
  t.same((await open(join(folder, 'sink'), STORED)).counts, [22, 0], 'a run of release 0.3.0 keeps its rows')
  await t.rejects(open(join(folder, 'partial')), { exitCode: 2, message: /lists at=1%3A0\/part-0-a\.csv, which is missing/ })
  await t.rejects(open(join(folder, 'damaged')), { exitCode: 2, message: /is not a complete log/ })
})

t.test("Hive's temporary folders are skipped, but not partitions and classes that start with an underscore", async t => {
  const clips = { 'a.wav': wav(tone(300, 800)) }
  const folder = folderWith(t, {
    hive: { '_p=1': { 'part-0.csv': table(2) }, '_tmp.-ext-10000': { 'part-0.csv': table(4) }, _old: { a: { 'part-0.csv': table(8) } } },
    unfinished: { '_tmp.-ext-10000': { 'part-0.csv': table(4) } },
    raw: { _raw: { 'part-0.csv': table(4) } },
    words: { yes: clips, _unknown_: clips }
  })
  t.match(await open(join(folder, 'hive')), { counts: [2, 0], notes: /skipped 2 files that are uncommitted/ })
  await t.rejects(open(join(folder, 'unfinished')), { exitCode: 2, message: /has only uncommitted files/ })
  t.same((await open(join(folder, 'raw'))).counts, [4, 0])
  t.same((await open(join(folder, 'words'))).dataset.classNames, ['_unknown_', 'yes'])
})

t.test('the configurations and splits that a dataset declares are not joined', async t => {
  const card = (yaml: string) => ({ 'README.md': `---\n${yaml}\n---\n# Data\n` })
  const tasks = { cola: { 'train.csv': table(2), 'test.csv': table(4) }, sst: { 'train.csv': table(8), 'test.csv': table(16) } }
  const config = (name: string, more = '') => `- config_name: ${name}\n  data_files: ${name}/*\n${more}`
  const splits = (...names: string[]) =>
    card(
      `configs:\n- config_name: default\n  data_files:\n${names.map((name, i) => `  - {split: ${name}, path: ${'abc'[i]}.csv}`).join('\n')}`
    )
  const files = { 'a.csv': table(2), 'b.csv': table(4), 'c.csv': table(8) }
  const version = (number: string) => ({ 'dataset_info.json': JSON.stringify({ name: 'iris', version: number }), 'train.csv': table(2) })
  const folder = folderWith(t, {
    open: { ...tasks, ...card(`configs:\n${config('cola')}${config('sst')}`) },
    preferred: { ...tasks, ...card(`configs:\n${config('cola')}${config('sst', '  default: true')}`) },
    older: { ...tasks, ...card('dataset_info:\n- config_name: cola\n- config_name: sst') },
    part: { cola: tasks.cola, ...card(`configs:\n${config('cola')}${config('sst')}`) },
    named: { ...files, ...splits('validation_matched', 'train', 'validation_mismatched') },
    rivals: { ...files, ...splits('train_sft', 'train_gen', 'test') },
    versions: { '1.0.0': version('1.0.0'), '2.0.0': version('2.0.0') }
  })
  for (const name of ['open', 'older']) {
    await t.rejects(open(join(folder, name)), { exitCode: 2, message: /2 configurations: 'cola', 'sst'.*--data-option config=NAME/ })
    t.same((await open(join(folder, `${name}?config=cola`))).counts, [2, 4])
  }
  await t.rejects(open(join(folder, 'open?config=mnli')), { exitCode: 2, message: /but not 'mnli'/ })
  t.match(await open(join(folder, 'preferred')), { counts: [8, 16], notes: /'sst' is read/ })
  t.match(await open(join(folder, 'part')), { counts: [2, 4], dataset: { uri: /part$/ } })
  t.match(await open(join(folder, 'named')), { counts: [4, 2], notes: /skipped 1 file .*c\.csv/ })
  await t.rejects(open(join(folder, 'rivals')), {
    exitCode: 2,
    message: /'train_sft', 'train_gen', 'test', but no single one for training/
  })
  await t.rejects(open(join(folder, 'versions')), { exitCode: 2, message: /'iris' in 2 folders: '1.0.0', '2.0.0'/ })
  t.same((await open(join(folder, 'open'), STORED)).counts, [10, 20], 'a run of release 0.3.0 keeps its rows')
})

t.test('the summary names the joined files, and a warning those that do not look like parts of one table', async t => {
  const folder = folderWith(t, {
    shards: { 'train-0.csv': table(2), 'train-1.csv': table(4), 'test.csv': table(8) },
    mixed: { 'sales.csv': table(2), 'sales copy.csv': table(2) }
  })
  t.match(await open(join(folder, 'shards')), {
    lines: /^files: 2 files \(train-0\.csv, train-1\.csv\) for training, and test\.csv for testing$/m,
    notes: /^$/
  })
  t.match((await open(join(folder, 'mixed'))).notes, /joined from 2 kinds of files: sales copy\.csv, sales\.csv/)
})

t.test('the labels of metadata.csv come before the names of the folders', async t => {
  const speakers = Object.fromEntries(
    range(3).map(s => [`s${s}`, Object.fromEntries(range(2).map(i => [`${i}.wav`, wav(tone(300 + s + i, 800))]))])
  )
  const described = (header: string, label = (i: number) => ['low', 'high'][i % 2]) => ({
    ...speakers,
    'metadata.csv': [header, ...range(6).map(i => `s${i >> 1}/${i % 2}.wav,${label(i)}`)].join('\n')
  })
  const folder = folderWith(t, {
    y: described('file_name,y'),
    path: described('path,label'),
    renamed: described('file_name,label', i => 'abc'[i >> 1]),
    emotion: described('file_name,emotion')
  })
  for (const name of ['y', 'path', 'emotion?label=emotion']) {
    t.match(await open(join(folder, name)), { dataset: { classNames: ['high', 'low'] }, lines: /the labels come from metadata\.csv/ }, name)
  }
  t.same((await open(join(folder, 'renamed'))).dataset.classNames, ['a', 'b', 'c'])
  t.match(await open(join(folder, 'emotion')), {
    dataset: { classNames: ['s0', 's1', 's2'] },
    lines: /the labels come from the names of the folders/,
    notes: /metadata\.csv has 1 other column: 'emotion', and --label COLUMN chooses one/
  })
  for (const name of ['y', 'renamed']) {
    const { dataset } = await open(join(folder, `${name}?table-rules=2`), STORED)
    t.same(dataset.classNames, ['s0', 's1', 's2'], 'a run of release 0.3.0 keeps its classes')
    t.same((await open(join(folder, name), { describedBy: describeDataset(dataset) })).dataset.classNames, ['s0', 's1', 's2'])
  }
})
