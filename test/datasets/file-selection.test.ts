// Tests which files of a folder are read: numbered shards, partition folders, and the folders of Delta, Iceberg and Hudi tables.
import { join } from 'node:path'
import { parquetWriteBuffer } from 'hyparquet-writer'
import t from 'tap'
import { splitOf } from '../../datasets/formats/split-files.ts'
import { openDataset } from '../../datasets/index.ts'

let nextValue = 0

function parquet(rows: number): Buffer {
  const x = Array.from({ length: rows }, () => nextValue++)
  const columnData = [
    { name: 'x', data: x },
    { name: 'label', data: x.map(value => value % 2) }
  ]
  return Buffer.from(parquetWriteBuffer({ columnData }))
}

async function open(uri: string) {
  const dataset = await openDataset(uri)
  await dataset.close()
  const { train, test, notes = [], preprocessing } = dataset
  return { counts: [train.count, test.count], notes: notes.join('\n'), columns: preprocessing!.inputs[0]!.fields }
}

t.test('numbered shards must form one complete set', async t => {
  const shards = (...names: string[]) => Object.fromEntries(names.map(name => [`${name}.parquet`, parquet(10)]))
  const folder = t.testdir({
    whole: shards('train-00000-of-00002', 'train-00001-of-00002', 'validation-00000-of-00001', 'test-00000-of-00009'),
    fromOne: shards('part-001-of-002', 'part-002-of-002'),
    unnumbered: shards('top-10-of-50'),
    missing: shards('train-00000-of-00002'),
    missingTest: shards('train-00000-of-00001', 'test-00001-of-00004'),
    stale: shards('train-00000-of-00001', 'train-00000-of-00002', 'train-00001-of-00002'),
    hashed: shards('train-00000-of-00001-0123456789abcdef', 'train-00000-of-00001-fedcba9876543210')
  })
  t.strictSame((await open(join(folder, 'whole'))).counts, [20, 10])
  t.strictSame((await open(join(folder, 'fromOne'))).counts, [20, 0])
  t.strictSame((await open(join(folder, 'unnumbered'))).counts, [10, 0])
  const refused = (name: string, message: RegExp) => t.rejects(open(join(folder, name)), { exitCode: 2, message })
  await refused('missing', /lacks 1 of 2 shards: train-00001-of-00002\.parquet; .* with '.*missing\/\*'$/)
  t.match(await open(join(folder, 'missing/*')), { counts: [10, 0], notes: /lacks 1 of 2 shards/ })
  await refused('missingTest', /lacks 3 of 4 shards, such as test-00000-of-00004/)
  await refused('stale', /two versions .* train-00000-of-00001\.parquet and train-00000-of-00002\.parquet/)
  await refused('stale/*', /two versions/)
  await refused('hashed', /two versions/)
})

t.test('only a partition with a key such as split names a split', async t => {
  const partitions = (key: string, ...values: string[]) =>
    Object.fromEntries(values.map(value => [`${key}=${value}`, { 'part-0.parquet': parquet(20) }]))
  const folder = t.testdir({
    trips: partitions('mode', 'bus', 'car', 'train'),
    ab: partitions('group', 'control', 'test'),
    split: partitions('split', 'train', 'test'),
    phase: partitions('phase', 'train', 'test')
  })
  t.match(await open(join(folder, 'trips')), { counts: [60, 0], columns: ['x', 'mode'] })
  t.match(await open(join(folder, 'ab?test-fraction=0.2')), { counts: [32, 8], columns: ['x', 'group'] })
  t.match(await open(join(folder, 'split')), { counts: [20, 20] })
  t.match(await open(join(folder, 'phase')), { counts: [40, 0], notes: /phase=… are read as a column, not as splits/ })
  t.strictSame(['test_id=3/a.csv', 'mode=train/test/a.csv', 'data_split=val/a.csv'].map(splitOf), [undefined, 'test', 'validation'])
})

t.test('a Delta table is read as its log says, or refused', async t => {
  const add = (path: string, more = {}) => ({ add: { path, ...more } })
  const table = (...commits: (object[] | string | undefined)[]) => ({
    'old.parquet': parquet(40),
    'new one.parquet': parquet(10),
    _delta_log: Object.fromEntries(
      commits.flatMap((actions, version) => {
        const text = typeof actions === 'string' ? actions : actions?.map(action => JSON.stringify(action)).join('\n')
        return text === undefined ? [] : [[`${String(version).padStart(20, '0')}.json`, text]]
      })
    )
  })
  const replaced = () => table([add('old.parquet')], [{ remove: { path: 'old.parquet' } }, add('new%20one.parquet')])
  const deletionVector = { storageType: 'u', pathOrInlineDv: 'ab^-aqEH.-t@S}K{vb[*k^', offset: 4 }
  const mapping = { metaData: { schemaString: '{}', configuration: { 'delta.columnMapping.mode': 'name' } } }
  const refusals: [object, RegExp][] = [
    [table([add('old.parquet')], [add('old.parquet', { deletionVector }), { remove: { path: 'old.parquet' } }]), /uses deletion vectors/],
    [table([mapping, add('old.parquet')]), /uses column mapping/],
    [table([{ protocol: { minReaderVersion: 3, readerFeatures: ['typeWidening'] } }]), /uses the feature 'typeWidening'/],
    [table([{ protocol: { minReaderVersion: 4 } }]), /uses reader version 4/],
    [table([add('s3://bucket/old.parquet')]), /uses files in other folders/],
    [table([add('gone.parquet')]), /lacks its file gone\.parquet/],
    [table([add('old.parquet')], undefined, [add('new%20one.parquet')]), /lacks version 1/],
    [table('{"add":{"pa'), /0\.json: is not a valid part of a Delta log/],
    [table([add('old.parquet')], [{ remove: { path: 'old.parquet' } }]), /contains no data/],
    [{ data: { 'a.parquet': parquet(4) }, metadata: { '00001-a.metadata.json': '{}' } }, /an Iceberg table/],
    [{ '.hoodie': { 'hoodie.properties': 'a=b' }, 'city=a': { 'a.parquet': parquet(4) } }, /a Hudi table/]
  ]
  const folder = t.testdir({ one: replaced(), two: { train: replaced(), test: replaced() }, ...refusals.map(([files]) => files) } as never)
  t.match(await open(join(folder, 'one')), { counts: [10, 0], notes: /^'.*one' is read as version 1 of a Delta table$/ })
  t.strictSame((await open(join(folder, 'two'))).counts, [10, 10])
  t.strictSame((await open(join(folder, 'two/*/*.parquet'))).counts, [10, 10])
  for (const [i, [, message]] of refusals.entries()) await t.rejects(open(join(folder, String(i))), { exitCode: 2, message })
  await t.rejects(open(join(folder, '9/data')), { exitCode: 2, message: /an Iceberg table/ })
  await t.rejects(open(join(folder, '10/city=a')), { exitCode: 2, message: /a Hudi table/ })
})
