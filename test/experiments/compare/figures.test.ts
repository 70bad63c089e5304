import t from 'tap'
import { figuresOf } from '../../../experiments/compare/report/figures.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { summarise } from '../../../experiments/compare/summary.ts'
import { cell, experiment, result } from './fixtures.ts'

t.test('on a log axis, a loss interval is clipped at half the lowest mean', async t => {
  const wide = cell({
    losses: [
      [2, 1.9, 0.1],
      [2, 0.3, 0.9]
    ]
  })
  const figure = figuresOf(experiment(), [wide]).find(f => f.name === 'loss-by-samples')
  const { values } = (figure!.spec as { data: { values: { low: number; mean: number }[] } }).data
  const least = Math.min(...values.map(v => v.mean))
  t.ok(Math.abs(Math.min(...values.map(v => v.low)) - least / 2) < 1e-9)
  t.ok(values.every(v => v.low <= v.mean))
})

t.test('curves also show the error for classification tasks', async t => {
  const e = experiment()
  const figures = (accuracy: number) => {
    const runs = reportedRuns(e, new Map()).map(spec => result({ losses: [2, 1], accuracy, spec }))
    return figuresOf(e, summarise(e, runs, [])).filter(f => f.measure === 'error')
  }
  const drawn = figures(0.75)
  t.same(
    drawn.map(f => f.name),
    ['samples', 'updates', 'time', 'bytes'].map(axis => `error-by-${axis}`)
  )
  const { values } = (drawn[0]!.spec as { data: { values: { mean: number; low: number; high: number }[] } }).data
  t.ok(values.length > 0 && values.every(v => v.mean === 25 && v.low === 25 && v.high === 25))
  t.same(figures(0), [])
})

t.test('variants that differ in their number of trainers make a curve of speedup', async t => {
  const sizes = [1, 2, 8]
  const names = ['strong', 'H = 8']
  const strategies = names.flatMap(name => sizes.map(n => ({ strategy: 'allreduce', label: `${name}, ${n}`, trainers: n })))
  const e = experiment({ strategies: [...strategies, { strategy: 'gossip', trainers: 4 }] })
  // This is three quarters of the ideal speedup.
  const runs = reportedRuns(e, new Map()).map(spec => {
    const gained = 1 + 0.75 * (spec.trainers - 1)
    return { ...result({ losses: [2, 1], spec }), time: 1000 / gained }
  })
  const figure = figuresOf(e, summarise(e, runs, [])).find(f => f.name === 'speedup')
  const { values } = (figure!.spec as { data: { values: { series: string; trainers: number; speedup: number }[] } }).data
  for (const series of names) {
    t.same(
      values.filter(v => v.series === series).map(v => [v.trainers, Number(v.speedup.toFixed(6))]),
      [
        [1, 1],
        [2, 1.75],
        [8, 6.25]
      ]
    )
  }
  t.notOk(values.some(v => v.series === 'gossip'))
  t.notOk(figuresOf(experiment(), [cell({ losses: [[2, 1]] })]).some(f => f.name === 'speedup'))
})

t.test('a strategy that never reached the target is in the figure, and a single run has no interval', async t => {
  const e = experiment({ seeds: 3 })
  const results = reportedRuns(e, new Map()).map(spec => {
    const losses = spec.strategy === 'gossip' || spec.seed > 1 ? [2, 1.9] : [2, 0.9]
    return result({ losses, accuracy: 0.9, spec })
  })
  const figure = figuresOf(e, summarise(e, results, [])).find(f => f.name === 'time-to-target')
  const { values } = (figure!.spec as { data: { values: { strategy: string; mean?: number; low?: number; note: string }[] } }).data
  t.match(values, [
    { strategy: 'allreduce', mean: Number, low: undefined, note: '1 of 3' },
    { strategy: 'gossip', mean: undefined, note: '0 of 3' }
  ])
})
