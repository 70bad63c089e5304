// Tests what keeps a test score honest: splits by a column, the count of copies, and the comparison with the files of a run.
import { cpSync, mkdirSync, mkdtempSync, rmSync, utimesSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import t from 'tap'
import { checkTestedData, findDataChange } from '../../datasets/changed-data.ts'
import { type Dataset, describeDataset, type OpenOptions, openDataset } from '../../datasets/index.ts'
import { hashRecords } from '../../datasets/records/record-hash.ts'
import { drawImage } from './image-fixtures.ts'

const folder = mkdtempSync(join(tmpdir(), 'gradmesh-splits-'))
const opened: Dataset[] = []
t.teardown(async () => {
  await Promise.all(opened.map(dataset => dataset.close()))
  rmSync(folder, { recursive: true })
})

const range = (count: number) => Array.from({ length: count }, (_, i) => i)

function write(name: string, contents: string | Buffer): string {
  const path = join(folder, name)
  mkdirSync(dirname(path), { recursive: true })
  writeFileSync(path, contents)
  return path
}

function table(name: string, header: string, row: (i: number) => string, count = 100): string {
  return write(name, `${[header, ...range(count).map(row)].join('\n')}\n`)
}

async function open(uri: string, options?: OpenOptions): Promise<Dataset> {
  opened.push(await openDataset(uri, options))
  return opened.at(-1)!
}

const rowsOf = async (dataset: Dataset, split: 'train' | 'test') => (await dataset[split].ids(range(dataset[split].count))) as number[]
const notesOf = (dataset: Dataset) => (dataset.notes ?? []).join('\n')
const refused = (uri: string, message: RegExp) => t.rejects(open(uri), { exitCode: 2, message }, String(message))
const savedOf = ({ fingerprint, uri, contents }: Dataset) =>
  JSON.parse(JSON.stringify({ data: fingerprint.digest, dataUri: uri, contents }))

await t.test('split-by keeps each group in one split, and out of the inputs', async t => {
  const groupOf = (row: number) => row % 20
  const visits = table('visits.csv', 'patient,x,label', i => `0${groupOf(i)},${i},${i % 2}`)
  const dataset = await open(`${visits}?split-by=patient`)
  const [train, test] = [await rowsOf(dataset, 'train'), await rowsOf(dataset, 'test')]
  const tested = new Set(test.map(groupOf))
  t.strictSame([train.length, test.length, tested.size], [80, 20, 4])
  t.notOk(train.some(row => tested.has(groupOf(row))))
  t.strictSame(dataset.preprocessing!.inputs[0]!.fields, ['x'])
  t.match(notesOf(dataset), /4 of the 20 groups in 'patient': 20 of 100 samples/)
  t.strictSame((await open(`${visits}?split-by=patient&input=patient,x`)).preprocessing!.inputs[0]!.fields, ['patient', 'x'])
  t.equal((await open(`${visits}?split-by=patient&test-fraction=0.52`)).test.count, 50)
  t.equal((await open(`${visits}?split-by=patient&test-fraction=0.001`)).test.count, 5, 'at least one group is held out')

  const sorted = await open(`${table('sorted.csv', 'patient,x,label', i => `${Math.floor(i / 5)},${i},${i % 2}`)}?split-by=patient`)
  t.strictSame(new Set((await rowsOf(sorted, 'test')).map(row => Math.floor(row / 5))), tested, 'the order of the rows does not matter')
  const describedBy = describeDataset(dataset)
  t.strictSame(await rowsOf(await open(visits, { describedBy, keep: ['patient'] }), 'test'), test, 'a model finds its split again')
  t.equal((await open(table('new.csv', 'x', String), { describedBy })).train.count, 100, 'new data needs no group')
  t.strictSame([...hashRecords([['a', '7']], 2)], [6266495326627643, 1547668913777364], 'stored runs depend on these hashes')
})

await t.test('split-after holds out the latest samples', async t => {
  const dayOf = (row: number) => 1 + ((row * 7) % 25)
  const sales = table(
    'sales.csv',
    'iso,local,day,label',
    i => `2024-03-${String(dayOf(i)).padStart(2, '0')},${dayOf(i)}/3/2024,${dayOf(i)},${i % 2}`
  )
  const after = (day: number) => range(100).filter(row => dayOf(row) > day)
  const rules = { iso: 20, local: 20, day: 20, 'iso&test-fraction=0.41': 15, 'iso=2024-03-09': 9, 'local=2024-03-09': 9, 'day=9.5': 9 }
  for (const [rule, day] of Object.entries(rules)) {
    const dataset = await open(`${sales}?input=day&split-after=${rule}`)
    t.strictSame([await rowsOf(dataset, 'test'), dataset.train.count], [after(day), 100 - after(day).length], rule)
  }
  t.match(notesOf(await open(`${sales}?input=day&split-after=iso`)), /with 'iso' from '2024-03-21' on: 20 of 100 samples/)
})

const odd = table('odd.csv', 'group,same,word,x,label', i => `${i === 3 ? '' : i % 10},1,w${i % 3},${i},${i % 2}`)
await refused(`${odd}?split-by=group`, /odd\.csv, row \d+: 'group', which decides the split, has no value/)
await refused(`${odd}?split-by=grup`, /no column 'grup'/)
await refused(`${odd}?split-by=label`, /would hold out whole labels/)
await refused(`${odd}?split-by=same`, /fewer than two different values/)
await refused(`${odd}?split-by=x&split-after=x`, /not both/)
await refused(`${odd}?split-by=x&test-data=${odd}`, /given twice/)
await refused(`${odd}?split-after=word`, /needs a column of numbers or dates/)
await refused(`${odd}?split-after=x=soon`, /'soon', which is not a number/)
await refused(`${odd}?split-after=x=99`, /no values after '99'/)
await refused(`${odd}?split-after=x=50&test-fraction=0.1`, /already fixes the size/)
const skipping = await open(`${odd}?split-by=group&skip-bad`)
t.equal(skipping.train.count + skipping.test.count, 99, 'a sample without a group can be skipped')

await t.test('test samples that equal a training sample are counted', async t => {
  const train = table('copies/train.csv', 'x,word,label', i => `${i},w${i % 3},${i % 2}`)
  const lines = ['{"x":4.0,"word":"w1","label":0}', '{"x":4,"word":"w1","label":0}', '{"x":5,"word":"w2","label":1}']
  const others = ['{"x":5,"word":"w2","label":0}', '{"x":5,"word":"w1","label":1}', '{"x":500,"word":"w2","label":1}']
  t.match(
    notesOf(await open(`${train}?test-data=${write('copies.jsonl', [...lines, ...others].join('\n'))}`)),
    /3 of 6 test samples equal a/
  )
  t.notMatch(notesOf(await open(`${train}?test-fraction=0.5`)), /equal/)
  const groups = table('groups.csv', 'patient_id,rowId,label', i => `${i >> 2},${i},${i % 2}`)
  t.match(
    (await open(`${groups}?test-fraction=0.2`)).notes!.filter(note => /--split-by/.test(note)).join(),
    /^most [^;]*'patient_id'[^;]*;[^;]*$/
  )
  const repeated = table('repeated.csv', 'x,label', i => `${i % 5},${i % 5 > 2 ? 'a' : 'b'}`)
  t.match(notesOf(await open(`${repeated}?test-fraction=0.2`)), /20 of 20 test samples equal a training sample.*--split-by COLUMN/)
})

await t.test('a changed file is named, and an identical one is no change', async t => {
  const rows = (label: (i: number) => number) => table('run/data.csv', 'x,label', i => `${i},${label(i)}`)
  const path = rows(i => i % 2)
  const trained = await open(`${path}?test-fraction=0.2`)
  const [describedBy, saved] = [describeDataset(trained), savedOf(trained)]
  const tested = async (uri: string, mayRefuse = true) => checkTestedData(describedBy, await open(uri, { describedBy }), mayRefuse)

  utimesSync(path, 1000, 1000)
  cpSync(path, join(folder, 'copy.csv'))
  t.strictSame(await tested(trained.uri), [])
  t.equal(await findDataChange(saved, await open(trained.uri)), undefined)
  t.equal(await findDataChange(saved, await open(`${folder}/copy.csv?test-fraction=0.2`)), undefined)
  t.equal(await findDataChange({ ...saved, data: 'with another ETag' }, await open(trained.uri)), undefined)
  t.match(await tested(`${path}?test-fraction=0.5`), [/divided differently than in training/])
  t.match(await findDataChange(saved, await open(`${path}?test-fraction=0.5`)), { isInPlace: false, isResplit: true })

  rows(i => (i === 50 ? 1 : i % 2))
  await t.rejects(tested(path), { exitCode: 2, message: /fingerprint .* differs from the run's \(data\.csv has changed\).*--split test/ })
  t.match(await tested(path, false), [/data\.csv has changed.*may contain samples that the model was trained on/])
  t.match(await findDataChange(saved, await open(trained.uri)), { isInPlace: true, isResplit: true, description: /data\.csv has changed/ })
  const old = await findDataChange({ ...saved, contents: undefined }, await open(trained.uri))
  t.match(old, { isInPlace: true, description: /data\.csv differs from the run's$/ }, 'a checkpoint of 0.2.0 has only the digest')
})

await t.test('a change in separate splits or among many images is named too', async t => {
  const part = (name: string, offset: number) => table(`parts/${name}.csv`, 'x,label', i => `${i + offset},${i % 2}`)
  for (const [i, name] of ['train-a', 'train-b', 'test'].entries()) part(name, 100 * i)
  const describedBy = describeDataset(await open(join(folder, 'parts')))
  part('test', 300)
  part('train-c', 400)
  rmSync(join(folder, 'parts/train-a.csv'))
  const warnings = checkTestedData(describedBy, await open(describedBy.data, { describedBy }), true)
  t.match(warnings, [/\(test\.csv has changed, train-c\.csv is new, train-a\.csv is missing\)$/])

  const png = await drawImage(2, 2, 1, () => 9)
    .png()
    .toBuffer()
  for (const i of range(260)) write(`pics/${i % 2 ? 'cat' : 'dog'}/${i}.png`, png)
  const models = await Promise.all(['', 'images:'].map(async prefix => describeDataset(await open(`${prefix}${folder}/pics`))))
  const check = async (model: typeof describedBy) => checkTestedData(model, await open(model.data, { describedBy: model }), true)
  for (const model of models) t.strictSame(await check(model), [])
  write('pics/cat/0.png', png)
  for (const model of models) await t.rejects(check(model), { message: /the folder cat\/ has changed/ })
})
