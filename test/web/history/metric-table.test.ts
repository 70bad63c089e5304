import t from 'tap'
import { MetricTable } from '../../../web/history/metric-table.ts'

t.test('the curves of a long run keep their means and spikes in a bounded number of rows', async t => {
  const steps = 1_200_000
  const table = new MetricTable()
  for (let step = 0; step < steps; step++) {
    for (const trainer of [0, 1]) {
      table.addRow({ step, samples: step, time: step }, trainer)
      table.set('loss', trainer + step / steps)
      if (step % 1000 === 500) table.set('rare', step === 1500 ? 301 : 1)
    }
  }
  const buckets = table.buckets({ points: 4 }, true)
  t.ok(buckets.cells.length <= 2 ** 20)
  const means = table.downsample('loss', buckets).flatMap(({ y }) => y.map(mean => Number(mean.toFixed(4))))
  t.same(means, [0.125, 0.375, 0.625, 0.875, 1.125, 1.375, 1.625, 1.875])
  t.has(table.downsample('rare', buckets)[0], { y: [2, 1, 1, 1], min: [1, 1, 1, 1], max: [301, 1, 1, 1] })
  t.equal(table.downsample('loss', table.buckets({ to: 4000, points: 100 }, false))[0].x.length, 100, 'the start can still be zoomed')
})
