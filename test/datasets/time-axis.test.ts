// runs long
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { TimeUnit, tableFromArrays, tableToIPC, timestamp } from '@uwdata/flechette'
import * as fc from 'fast-check'
import { parquetWriteBuffer } from 'hyparquet-writer'
import t from 'tap'
import { reportLines } from '../../cli/terminal/test-report.ts'
import { type Dataset, describeDataset, openDataset, parseDescription, withRulesOf } from '../../datasets/index.ts'
import { baselineColumns, measure, TestTally } from '../../inference/metrics.ts'
import { interpret, predictionsOf } from '../../inference/scores.ts'
import { testSeed } from '../seed.ts'
import { day, opener, RAW, range, SPELLINGS, windowsOf } from './series-fixtures.ts'

const notesOf = ({ notes }: Dataset) => notes!.join('\n')
const modelOf = (dataset: Dataset) => parseDescription(JSON.stringify(describeDataset(dataset)))
const inOrder = (count: number) => range(count).map(i => `${i} > ${i + 1}`)
const ONE_STEP = `${RAW}&window=1&horizon=1&test-fraction=0`

t.test('every ordinary spelling of time gives the rows in order, with their step and without gaps', async t => {
  const open = opener(t)
  for (const { pattern, step, cell } of SPELLINGS) {
    const rows = range(120).map(i => `${cell(i)},${i}`)
    const dataset = await open('t,y', rows.toReversed(), `${ONE_STEP}&time=t`)
    const found = dataset.preprocessing!.windows!.axis!.step!
    t.same(
      [await windowsOf(dataset.train), Math.abs(found / step - 1) < 0.04, /gap/.test(notesOf(dataset))],
      [inOrder(119), true, false],
      pattern
    )
    const forecast = await open('t,y', rows.slice(-5), '', { describedBy: modelOf(dataset), labels: 'none' })
    t.same([await windowsOf(forecast.train), forecast.notes], [['119 > 0'], []], `${pattern} for a forecast`)
  }
})

t.test('timestamps of Parquet and Arrow keep their microseconds', async t => {
  const ticks = range(30).map(i => 1_714_521_600_000_000n + 250n * BigInt(29 - i))
  const y = range(30).toReversed()
  const time = { name: 't', type: 'INT64', converted_type: 'TIMESTAMP_MICROS', repetition_type: 'REQUIRED' } as const
  const parquet = parquetWriteBuffer({
    columnData: [
      { name: 't', data: ticks },
      { name: 'y', data: y }
    ],
    schema: [{ name: 'root', num_children: 2 }, time, { name: 'y', type: 'DOUBLE', repetition_type: 'REQUIRED' }]
  })
  const table = tableFromArrays({ t: ticks.map(tick => Number(tick) / 1000), y }, { types: { t: timestamp(TimeUnit.MICROSECOND) } })
  const folder = t.testdir({ 'a.parquet': Buffer.from(parquet), 'a.arrow': Buffer.from(tableToIPC(table, { format: 'file' })!) })
  for (const name of ['a.parquet', 'a.arrow']) {
    const dataset = await openDataset(`${join(folder, name)}?${ONE_STEP}&time=t`)
    t.same([await windowsOf(dataset.train), dataset.preprocessing!.windows!.axis!.step], [inOrder(29), 0.00025], name)
    await dataset.close()
  }
})

t.test('local times pass through both changes of daylight saving time', async t => {
  const open = opener(t)
  const changes = { 'Europe/Berlin': ['2023-03-26', '2023-10-29'], 'America/New_York': ['2024-11-03'], 'America/Santiago': ['2024-04-07'] }
  for (const [timeZone, days] of Object.entries(changes)) {
    for (const [date, minutes] of days.flatMap(date => [60, 15].map(minutes => [date, minutes] as const))) {
      const local = (i: number) => new Date(Date.parse(date) + (i - 20) * minutes * 60_000).toLocaleString('sv', { timeZone })
      const rows = range(60).map(i => `${local(i)},${i}`)
      for (const ordered of [rows, rows.toReversed()]) {
        const dataset = await open('t,y', ordered, `${ONE_STEP}&gaps=split`)
        t.same([await windowsOf(dataset.train), /daylight saving/.test(notesOf(dataset))], [inOrder(59), true], `${timeZone} ${date}`)
      }
    }
  }
  const copied = ['00', '01', '02', '02', '03'].map((hour, i) => `2023-10-25 ${hour}:00,${i}`)
  await t.rejects(open('t,y', copied, `${ONE_STEP}&time=t`), { exitCode: 2, message: /have the same 't'/ })
})

t.test('times that could be misread are refused', async t => {
  const open = opener(t)
  const cases: [string[], RegExp][] = [
    [['01/01/2024', '02/01/2024', '03/01/2024'], /do not show their order/],
    [['Jan-29', 'Jan-30', 'Jan-31', 'Feb-01', 'Feb-02'], /need a year of four digits/],
    [['23:57', '23:58', '23:59', '00:00', '00:01'], /passes midnight/],
    [['2024-01', '2024-02', '2024-13', '2024-04'], /'2024-13', which is not a date/]
  ]
  for (const [times, message] of cases) {
    const rows = times.map((time, i) => `${time},${i}`)
    await t.rejects(open('t,y', rows, `${ONE_STEP}&time=t`), { exitCode: 2, message })
  }
})

t.test('without the option time, a column of dates orders the rows, or the file is refused', async t => {
  const open = opener(t)
  const rows = range(30).map(i => `${day(i)},${i}`)
  const newest = await open('date,y', rows.toReversed(), ONE_STEP)
  t.same(await windowsOf(newest.train), inOrder(29))
  t.match(notesOf(newest), /'date' is taken for the time.*\n.*newest row comes first/)
  const renamed = await open('day,y', rows.toReversed(), '', { describedBy: modelOf(newest), labels: 'none' })
  t.same(await windowsOf(renamed.train), ['29 > 0'])
  const indexed = await open(',y', rows.toReversed(), ONE_STEP)
  const latest = await open(',y', rows.toReversed(), '', { describedBy: modelOf(indexed), labels: 'none' })
  t.same([await windowsOf(indexed.train), await windowsOf(latest.train)], [inOrder(29), ['29 > 0']], "pandas' index without a name")
  const twice = range(30).map(i => `${day(i >> 1)},${i}`)
  t.same(await windowsOf((await open('date,y', twice, ONE_STEP)).train), inOrder(29))
  await t.rejects(open('date,y', twice.toReversed(), ONE_STEP), { exitCode: 2, message: /not in the order of 'date'.*series=COLUMN/ })
  t.equal((await windowsOf((await open('date,y', rows.toReversed(), `${ONE_STEP}&ignore=date`)).train))[0], '29 > 28')
  const yearly = [
    ...rows
      .slice(0, 15)
      .map(row => `1,${row}`)
      .reverse(),
    ...rows
      .slice(15)
      .map(row => `2,${row}`)
      .reverse()
  ]
  t.equal((await open('year,date,y', yearly, ONE_STEP)).preprocessing!.windows!.time, 'date')
  t.same(await windowsOf((await open('When,What\ndate,y', rows, ONE_STEP)).train), inOrder(29), 'the row with the label is the header')
  const laps = range(30).map(i => `${(i * 7) % 30},${i}`)
  t.equal((await open('time,y', laps, ONE_STEP)).preprocessing!.windows!.time, undefined, 'unsorted numbers are an input')
})

t.test('the rows that end a series without a target are the ones to forecast', async t => {
  const open = opener(t)
  const rowsOf = (shop: string, known: number, all: number) => range(all).map(i => `${day(i)},${shop},${i < known ? i : ''}`)
  const options = `${RAW}&window=2&horizon=2&time=day&series=shop`
  const plain = await open('day,shop,y', [...rowsOf('a', 30, 30), ...rowsOf('b', 28, 28)], options)
  const rows = [...rowsOf('a', 30, 34), ...rowsOf('b', 28, 34)]
  const planned = await open('day,shop,y', rows, options)
  t.same(planned.preprocessing, plain.preprocessing)
  for (const split of ['train', 'test'] as const) t.same(await windowsOf(planned[split]), await windowsOf(plain[split]))
  const predicting = { describedBy: modelOf(plain), labels: 'none' } as const
  const forecast = await open('day,shop,y', rows, '', predicting)
  t.same(await windowsOf(forecast.train), ['28 29 > 0 0', '26 27 > 0 0'])
  t.match(notesOf(forecast), /'y' is empty in the last 10 rows .*the forecast starts there/)
  const holed = rowsOf('a', 30, 30).with(28, `${day(28)},a,`)
  await t.rejects(open('day,shop,y', holed, '', predicting), { exitCode: 2, message: /row 30: 'y' is empty, but a forecast needs it/ })
  const partly = await open('day,shop,y', [...holed, ...rowsOf('b', 28, 28)], '', predicting)
  t.same([await windowsOf(partly.train), /1 of 2 series get no forecast/.test(notesOf(partly))], [['26 27 > 0 0'], true])
  await t.rejects(open('day,shop,y', rowsOf('a', 0, 9), '', predicting), { exitCode: 2, message: /'y' is empty in every row/ })
  await t.rejects(open('day,shop,y', rowsOf('', 9, 9), options), { exitCode: 2, message: /names the series, has no value/ })
})

t.test('a model refuses rows with another step, and reads dates in its own order', async t => {
  const open = opener(t)
  const european = (i: number) => `${day(i).split('-').reverse().join('/')},${i}`
  const describedBy = modelOf(await open('day,y', range(60).map(european), `${RAW}&window=3&horizon=1&time=day`))
  const forecast = (days: number[]) => open('day,y', days.map(european), '', { describedBy, labels: 'none' })
  await t.rejects(forecast([0, 7, 14, 21, 28]), {
    exitCode: 2,
    message: /are 1 week apart, but those of the training data are 1 day apart/
  })
  t.same(await windowsOf((await forecast([3, 4, 7, 8])).train), ['4 7 8 > 0'])
  const weekly = join(t.testdirName, 'weekly.csv')
  writeFileSync(weekly, ['day,y', ...range(9).map(i => european(70 + 7 * i))].join('\n'))
  await t.rejects(open('day,y', range(60).map(european), `${RAW}&window=3&horizon=1&test-data=${weekly}`), { message: /1 week apart/ })
})

t.test('test windows that copy training windows, and shared groups, are reported', async t => {
  const open = opener(t)
  const row = (i: number) => `${day(i)},${Math.sin(i * i)}`
  const overlapping = join(t.testdirName, 'test.csv')
  writeFileSync(overlapping, ['day,y', ...range(20).map(i => row(30 + i))].join('\n'))
  const options = 'label=y&window=3&horizon=2'
  // The ten shared rows hold six windows of five rows.
  t.match(notesOf(await open('day,y', range(40).map(row), `${options}&test-data=${overlapping}`)), /6 of 16 test windows equal a training/)
  t.notMatch(notesOf(await open('day,y', range(40).map(row), options)), /equal/)
  const visits = range(200).map(i => `${i % 25},${Math.sin(i * i)}`)
  t.match(notesOf(await open('patient_id,y', visits, options)), /most test samples have the same 'patient_id'/)
})

t.test('a test reports the errors of both baselines in the units of each target', async t => {
  const open = opener(t)
  const week = [5, 9, 2, 7, 4, 20, 30]
  const [y, z] = [(i: number) => 1000 + week[i % 7] + i / 2, (i: number) => week[i % 7] / 100]
  const rows = range(100).map(i => `${day(i)},${y(i)},${z(i)}`)
  const dataset = await open('day,y,z', rows, 'label=y,z&window=2&horizon=9')
  const batch = await dataset.test.load(range(dataset.test.count))
  const tally = new TestTally(interpret({ scores: { shape: [-1, 18] } }, modelOf(dataset)))
  const scores = { data: batch.labels.data as Float32Array, shape: batch.labels.shape, type: 'float32' as const }
  tally.add({ count: batch.count, columns: [...measure(scores, batch.labels, interpret({ scores }, dataset)), ...baselineColumns(batch)] })
  const report = tally.report()
  const meanError = (source: (end: number, step: number) => number) => {
    const errors = range(10).flatMap(i => range(9).flatMap(k => [y, z].map(of => Math.abs(of(82 + i + k) - of(source(81 + i, k + 1))))))
    return (errors.reduce((a, b) => a + b) / errors.length).toFixed(4)
  }
  t.equal(
    report.baseline!.mae.toFixed(4),
    meanError(end => end)
  )
  t.equal(
    report.seasonalBaseline!.mae.toFixed(4),
    meanError((end, step) => end + step - 7 * Math.ceil(step / 7))
  )
  t.match(reportLines(report, 100).join('\n'), /MAE +0\.0+ \(repeating the last value: [\d.]+; the last season of 7 rows: [\d.]+\)/)

  const seasonOf = async (value: (i: number) => number, options = '') => {
    const counted = range(300).map(i => `${i},${value(i)}`)
    return (await open('i,y', counted, `label=y&window=2&horizon=1&time=i${options}`)).preprocessing!.windows!.season
  }
  t.same(
    [await seasonOf(i => Math.sin((i * Math.PI) / 12)), await seasonOf(i => i), await seasonOf(i => i, '&season=5')],
    [24, undefined, 5]
  )
})

t.test('a fine-tuned forecast keeps the scaling of its targets', async t => {
  const open = opener(t)
  const rowsFrom = (level: number) => range(20).map(i => `${level + (i % 2) * 2}`)
  const { inputs } = (await open('y', rowsFrom(10), 'label=y&window=2&horizon=1')).preprocessing!
  const tuned = await open('y', rowsFrom(50), 'label=y&window=2&horizon=1', { pretrainedInputs: inputs })
  t.match(tuned.preprocessing!.label.settings, { centers: [11], scales: [4] })
})

t.test('a run of release 0.3.0 keeps its order, its samples and its scaling', async t => {
  const open = opener(t)
  const rows = range(40).map(i => `${day(39 - i)},${i === 39 ? '' : 1013 + (i % 3)}`)
  const stored = await open('date,y', rows, 'label=y&window=2&horizon=1&skip-bad&table-rules=2', { isStoredUri: true })
  const describedBy = modelOf(stored)
  t.same(describedBy.preprocessing.label.settings, { kind: 'target', classes: 1, shape: [], scale: 1000 })
  t.same(describedBy.preprocessing.windows, { length: 2, horizon: 1 })
  t.same([await stored.train.ids([0, 1]), stored.train.count, stored.test.count], [[1, 2], 30, 5])
  t.match(notesOf(stored), /order of the file, which is not that of 'date'/)
  const tested = await openDataset(stored.uri.split('?')[0], { describedBy })
  t.teardown(() => tested.close())
  t.same(await windowsOf(tested.test), await windowsOf(stored.test))
  const scores = { data: Float32Array.of(1.5), shape: [1, 1], type: 'float32' as const }
  t.same([...predictionsOf(scores, interpret({ scores }, describedBy))[0].values], [1500])
  t.same(
    [2, 3].map(version => withRulesOf('new.csv', `old.csv?table-rules=${version}`)),
    ['new.csv?table-rules=2', 'new.csv?table-rules=3']
  )
})

/** Trains a linear model by SGD, whose result depends on every value and on the order of the samples, and returns its outputs for a window. */
async function trainAndForecast(dataset: Dataset, latest: Dataset): Promise<number[]> {
  const [size, outputs] = [dataset.shape[0] * dataset.shape[1], dataset.classes]
  const weights = range(outputs).map(() => new Float64Array(size + 1))
  const apply = (x: number[]) => weights.map(row => x.reduce((sum, value, k) => sum + value * row[k], 0))
  const { inputs, labels, count } = await dataset.train.load(dataset.train.order('seed', 0), { training: { seed: 'seed', epoch: 0 } })
  for (const i of range(count)) {
    const x = [...inputs.data.data.subarray(i * size, (i + 1) * size), 1]
    for (const [j, output] of apply(x).entries()) {
      for (const [k, value] of x.entries()) weights[j][k] -= 0.02 * (output - labels.data[i * outputs + j]) * value
    }
  }
  const batch = await latest.train.load(range(latest.train.count))
  const windows = range(batch.count).map(i => [...batch.inputs.data.data.subarray(i * size, (i + 1) * size), 1])
  const scores = { data: Float32Array.from(windows.flatMap(apply)), shape: [batch.count, outputs], type: 'float32' as const }
  const { values } = predictionsOf(scores, interpret({ scores }, modelOf(dataset)))[0]
  const shops = batch.kept![0].values
  return shops.toSorted().flatMap(shop => range(outputs).map(j => values[shops.indexOf(shop) * outputs + j] as number))
}

t.test(
  'a forecast depends neither on the order of the rows, nor on the spelling of the times, nor on a constant in the target',
  async t => {
    const open = opener(t)
    const forecast = async (rows: string[], options: string) => {
      const dataset = await open('t,shop,y', rows, `label=y&series=shop&window=4&horizon=2${options}`)
      return await trainAndForecast(
        dataset,
        await open('t,shop,y', rows, '', { describedBy: modelOf(dataset), labels: 'none', keep: ['shop'] })
      )
    }
    const [shops, length] = [['a', 'b'], 70]
    const total = shops.length * length
    const variation = fc.record({
      values: fc.array(fc.integer({ min: -400, max: 400 }), { minLength: total, maxLength: total }),
      order: fc.oneof(fc.constant(range(total).toReversed()), fc.shuffledSubarray(range(total), { minLength: total })),
      spelling: fc.constantFrom(...SPELLINGS),
      constant: fc.integer({ min: -100_000, max: 100_000 })
    })
    const seed = testSeed()
    t.comment(`seed ${seed}`)
    const property = fc.property(variation, async ({ values, order, spelling, constant }) => {
      const rowsWith = (time: (i: number) => string, added: number) =>
        values.map((value, i) => `${time(i % length)},${shops[Math.floor(i / length)]},${value / 8 + (i % 5) + added}`)
      const expected = await forecast(rowsWith(String, 0), '&time=t')
      const varied = rowsWith(spelling.cell, constant)
      const found = await forecast(
        order.map(i => varied[i]),
        '&time=t'
      )
      // A prediction is a float32, which has 24 bits.
      const tolerance = 2 ** -22 * (Math.abs(constant) + 100)
      return found.length === 4 && found.every((value, i) => Math.abs(value - constant - expected[i]) <= tolerance)
    })
    await t.resolves(fc.assert(property, { seed, numRuns: 40 }))
  }
)
