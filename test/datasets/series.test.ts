import t from 'tap'
import { describeDataset, openDataset, type Split } from '../../datasets/index.ts'
import { day, opener, RAW, range, windowsOf } from './series-fixtures.ts'

/** Two shops for 20 days, with the rows of each day together. The value tells the shop and the day. */
const SHOPS = range(20).flatMap(i => [`${day(i)},a,${i}`, `${day(i)},b,${100 + i}`])

t.test('windows cross neither a series nor the split, whatever the order of the rows', async t => {
  const open = opener(t)
  const options = `${RAW}&window=2&horizon=2&time=day&series=shop`
  const sorted = await open('day,shop,y', SHOPS, options)
  t.same([sorted.inputs[0].shape, sorted.labels.shape, sorted.classes], [[2, 1], [2], 2])
  t.same(await windowsOf(sorted.test), ['16 17 > 18 19', '116 117 > 118 119'])
  const train = await windowsOf(sorted.train)
  t.same(
    train,
    range(13).flatMap(i => [i, 100 + i].map(y => `${y} ${y + 1} > ${y + 2} ${y + 3}`))
  )
  t.same([...(await sorted.test.load([1])).baseline!], [117, 117])
  t.notMatch(sorted.notes!.join(), /order|gap/)
  const reversed = await open('day,shop,y', SHOPS.toReversed(), options)
  t.same((await windowsOf(reversed.train)).sort(), train.toSorted())
  t.match(reversed.notes!.join(), "the newest row comes first, so the rows are sorted by 'day'")
})

t.test('without times, the end of each series is held out, and the scaling comes from the rest', async t => {
  const rows = [...range(10).map(i => `a,${i < 8 ? i % 2 : 1000}`), ...range(20).map(i => `b,${i < 16 ? i % 2 : 1000}`)]
  const { preprocessing, train, test } = await opener(t)('shop,y', rows, 'label=y&window=1&horizon=1&series=shop')
  t.same([train.count, test.count], [7 + 15, 1 + 3])
  t.match(preprocessing, {
    inputs: [{ settings: { columns: [{ name: 'y', mean: 0.5 }] } }],
    label: { settings: { centers: [0.5], scales: [2] } }
  })
})

t.test('gaps are reported, and end the windows on request, as a skipped row does', async t => {
  const open = opener(t)
  const rows = [0, 1, 2, 5, 6, 7].map(i => `${day(i)},${i}`)
  const options = `${RAW}&window=2&horizon=1&time=day&test-fraction=0`
  const spanned = await open('day,y', rows, options)
  t.match(spanned.notes!.join(), /'day' has 1 gap, such as the one after .*; windows span them/)
  t.equal(spanned.train.count, 4)
  const expected = ['0 1 > 2', '5 6 > 7']
  t.same(await windowsOf((await open('day,y', rows, `${options}&gaps=split`)).train), expected)
  const skipped = await open(
    'y,x',
    ['0', '1', '2', '', '5', '6', '7'].map(y => `${y},1`),
    `${RAW}&window=2&horizon=1&test-fraction=0&skip-bad&input=y`
  )
  t.same(
    (await windowsOf(skipped.train)).map(window => window.replace(/^(\d) 0 (\d) 0/, '$1 $2')),
    expected
  )
})

t.test('without a horizon, a window has the class of its last row', async t => {
  const rows = range(6).map(i => `${i},${i < 3 ? 'rest' : 'walk'}`)
  const dataset = await opener(t)('x,label', rows, 'standardize=0&window=3&test-fraction=0')
  t.same(
    [dataset.classNames, await windowsOf(dataset.train)],
    [
      ['rest', 'walk'],
      ['0 1 2 > 0', '1 2 3 > 1', '2 3 4 > 1', '3 4 5 > 1']
    ]
  )
})

t.test('a trained model forecasts from the end of each series, and is tested on all windows of new data', async t => {
  const open = opener(t)
  const trained = await open('day,shop,y', SHOPS, `${RAW}&window=3&horizon=2&time=day&series=shop`.concat('&test-fraction=0.3'))
  const describedBy = describeDataset(trained)
  t.equal(describedBy.version, 3)
  const rows = [...SHOPS.slice(0, 12), `${day(0)},c,7`]
  const forecast = await open('day,shop,y', rows, '', { describedBy, labels: 'none', keep: ['shop,day'] })
  t.same(await windowsOf(forecast.train), ['3 4 5 > 0 0', '103 104 105 > 0 0'])
  t.match((await forecast.train.load([0, 1])).kept, [{ values: ['a', 'b'] }, { values: [day(5), day(5)] }])
  t.match(forecast.notes!.join(), '1 of 3 series get no forecast')
  const own = await openDataset(trained.uri, { describedBy, labels: 'none' })
  t.same([await windowsOf(own.train), own.test.count], [['17 18 19 > 0 0', '117 118 119 > 0 0'], 0])
  const again = await openDataset(trained.uri, { describedBy })
  t.same(await windowsOf(again.test), await windowsOf(trained.test))
  await Promise.all([own.close(), again.close()])
  const tested = await open('day,shop,y', rows, '', { describedBy })
  t.same([tested.train.count, tested.test.count], [4, 0])
})

t.test('a classifier predicts every window of its training file, also those across the split', async t => {
  const rows = range(20).map(i => `${i},${i % 2 === 0 ? 'even' : 'odd'}`)
  const trained = await opener(t)('x,y', rows, 'label=y&standardize=0&window=3')
  t.same([trained.train.count, trained.test.count], [14, 2])
  const own = await openDataset(trained.uri, { describedBy: describeDataset(trained), labels: 'none' })
  t.teardown(() => own.close())
  t.same([own.train.count, own.test.count], [14, 4])
  t.same([...(await own.test.load([0])).inputs.data.data], [14, 15, 16])
})

t.test('a series that is too short for a window is reported', async t => {
  const rows = [...SHOPS, `${day(0)},c,7`, `${day(1)},c,8`]
  const { notes, train } = await opener(t)('day,shop,y', rows, `${RAW}&window=2&horizon=1&time=day&series=shop`)
  t.equal(train.count, 28)
  t.match(
    notes!.filter(note => note.includes('leaves out')),
    { length: 1, 0: /^the training split of .* leaves out 1 of its 3 series, because a window needs 3 consecutive rows/ }
  )
})

t.test('the other ways to split keep the windows on their side', async t => {
  const open = opener(t)
  const options = `${RAW}&window=2&horizon=1&time=day&series=shop`
  const late = await open('day,shop,y', SHOPS, `${options}&split-after=day=${day(16)}`)
  t.same([late.train.count, await windowsOf(late.test)], [30, ['17 18 > 19', '117 118 > 119']])
  const byShop = await open('day,shop,y', SHOPS, `${options}&split-by=shop`)
  const shopsOf = async (split: Split) => [...new Set((await windowsOf(split)).map(window => Number.parseInt(window, 10) >= 100))]
  t.same([...(await shopsOf(byShop.train)), ...(await shopsOf(byShop.test))].sort(), [false, true])
  t.same([byShop.train.count, byShop.test.count], [18, 18])
})

t.test('mistakes are refused with advice', async t => {
  const open = opener(t)
  const cases: [string, RegExp][] = [
    ['window=30&horizon=1&time=day&series=shop', /a window needs 31 consecutive rows of one series, and the training split/],
    ['window=4&horizon=1&time=day&series=shop', /the test split .* raise --test-fraction/],
    ['window=2&horizon=1&time=day', /have the same 'day'; if the table has several series/],
    ['window=2&horizon=1&time=shop', /'time' needs a column of numbers or dates/],
    ['window=2&time=day&series=shop', /no input besides the label; add --data-option horizon=H/],
    ['horizon=1', /add --data-option window=N/],
    ['window=0', /must be an integer from 1/],
    ['window=2&horizon=1&time=dya', /has no column 'dya'/]
  ]
  for (const [options, message] of cases)
    await t.rejects(open('day,shop,y', SHOPS, `label=y&${options}`), { exitCode: 2, message }, options)
  await t.rejects(open('day,shop,y', SHOPS, 'label=shop&window=2&horizon=1'), { message: /a forecast predicts quantities/ })
  await t.rejects(open('day,y', ['1,1', ',2', '3,3', '4,4'], 'label=y&window=1&horizon=1&time=day'), {
    message: /orders the rows, has no value/
  })
})
