import t from 'tap'
import { type FigureChoice, reportFigures } from '../../../experiments/compare/report/chosen-figure.ts'
import { figuresOf, mainFigure } from '../../../experiments/compare/report/figures.ts'
import { renderSvg } from '../../../experiments/compare/report/render.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { type Cell, summarise } from '../../../experiments/compare/summary.ts'
import { tunedRates, tuningRuns } from '../../../experiments/compare/tuning.ts'
import type { RunSpec } from '../../../experiments/compare/types.ts'
import { cell, experiment, result } from './fixtures.ts'

t.test("the main figure shows the experiment's metric, the traffic of codecs, or the speedup of a series", async t => {
  const main = (settings: Record<string, unknown>, losses = [2, 0.5]) => {
    const e = experiment(settings)
    const runs = reportedRuns(e, new Map()).map(spec => result({ losses, spec }))
    return mainFigure(e, figuresOf(e, summarise(e, runs, [])))?.name
  }
  t.equal(main({}), 'time-to-target')
  t.equal(main({}, [2, 1.5]), 'loss-by-time', 'no run reached the target')
  t.equal(main({ metric: 'accuracy' }), 'accuracy')
  t.equal(main({ strategies: ['allreduce', { strategy: 'allreduce', options: { codec: 'fp16' } }] }), 'traffic')
  t.equal(main({ strategies: [1, 2, 4].map(trainers => ({ strategy: 'allreduce', label: `n = ${trainers}`, trainers })) }), 'speedup')
})

t.test('a tuned comparison draws both learning rates, the runs that did not learn, and the tuning runs', async t => {
  const e = experiment({ metric: 'accuracy', tune: true, grid: [0.01, 0.02, 0.04] })
  const run = (spec: RunSpec) => result({ losses: [2, 0.5], accuracy: spec.lr === 0.01 ? 0.9 : 0.1, spec })
  const tuning = { results: tuningRuns(e).map(run), failures: [] }
  const figures = figuresOf(e, summarise(e, reportedRuns(e, tunedRates(e, tuning)).map(run), [], 0.1), tuning)
  const svg = (name: string) => renderSvg(figures.find(figure => figure.name === name)!.spec)
  const accuracy = await svg('accuracy')
  t.equal(accuracy.match(/>3 of 3 runs did not learn</g)?.length, 2)
  t.match(accuracy, />tuned learning rate<.*>configured learning rate</s)
  t.match(await svg('learning-rate'), '>final validation accuracy (%)<')
})

const rowsOf = (cells: Cell[], of = experiment()) => figuresOf(of, cells).find(f => f.name === 'loss-by-samples')!.spec['data'].values

t.test('a wide band leaves the lines at least two thirds of their panel', async t => {
  const rows = rowsOf([
    cell({
      losses: [
        [2, 1.9, 0.1],
        [2, 0.3, 0.9],
        [2, 1.1, 0.5]
      ]
    })
  ])
  t.ok(rows.some(({ low }) => low < -0.5))
  for (const { floor, ceiling } of rows) t.ok(floor < 0.5 && ceiling > 2 && ceiling - floor <= 1.5 * (2 - 0.5), `${floor} to ${ceiling}`)
})

t.test('a band keeps a width where the seeds cross, and is never narrower than their interval', async t => {
  const rows = rowsOf([
    cell({
      losses: [
        [3.1, 1.9],
        [2.9, 2.1],
        [3, 2]
      ]
    })
  ])
  for (const [i, { mean, high }] of rows.entries()) {
    const own = (4.3026 / Math.sqrt(3)) * Math.abs(0.1 - (0.2 * i) / (rows.length - 1))
    t.ok(high - mean >= Math.max(own - 1e-9, 0.08), `point ${i} has ± ${high - mean}`)
  }
})

/** Returns the cells of variants whose final losses are about 1, 2, 3 and so on, and differ by 0.1 between seeds. */
function variants(names: string[], seeds = 3) {
  const e = experiment({ seeds, strategies: names.map(label => ({ strategy: 'allreduce', label })) })
  const runs = reportedRuns(e, new Map()).map(spec => result({ losses: [9, 1 + names.indexOf(spec.label) + spec.seed / 10], spec }))
  return { experiment: e, cells: summarise(e, runs, []) }
}

t.test('more than three lines have bars at their ends instead of bands, and two seeds have neither', async t => {
  const marks = async (names: string, seeds?: number) => {
    const figure = reportFigures(variants([...names], seeds)).drawn.find(({ name }) => name === 'loss-by-samples')!
    const svg = await renderSvg(figure.spec)
    const count = (mark: string) => svg.split(`aria-roledescription="${mark} mark"`).length - 1
    return { bands: count('area'), bars: count('rule'), lines: count('line'), caption: figure.caption }
  }
  t.match(await marks('abc'), { bands: 3, bars: 0, lines: 3, caption: /Bands show the 95 %/ })
  t.match(await marks('abcdefg'), { bands: 0, bars: 7, lines: 7, caption: /The bar at the end/ })
  for (const { name, caption, spec } of reportFigures(variants([...'abcd'], 2)).drawn) {
    t.notMatch(caption, '95 %', name)
    t.notOk(spec['data'].values.some(({ low, high }) => low < high))
  }
})

t.test('the main figure has the chosen curves, order and labels, and the report keeps the whole one', async t => {
  const study = variants(['a', 'H = 8', 'H', 'd'])
  const choice = { name: 'loss-by-samples', curves: ['d', 'H = 8=<b>Local</b>', 'H=x=1'], xLabel: 'images', yLabel: 'cross-entropy' }
  const { drawn, main } = reportFigures(study, choice)
  const { spec } = drawn.find(({ name }) => name === main)!
  const ends = new Map(spec['data'].values.map(({ strategy, mean }) => [strategy, Math.floor(mean)]))
  t.same(Object.fromEntries(ends), { d: 4, '<b>Local</b>': 2, 'x=1': 3 })
  const svg = await renderSvg(spec)
  for (const text of ['>images<', '>cross-entropy<', />d<.*>&lt;b&gt;Local&lt;\/b&gt;<.*>x=1</s]) t.match(svg, text)
  t.notMatch(svg, /"a"|>a<|>test loss</)
  t.match(await renderSvg(drawn.find(({ name }) => name === 'loss-by-samples')!.spec), />test loss<.*>a</s)

  const refusals: [FigureChoice, RegExp][] = [
    [{ name: 'pie' }, /no figure 'pie'; use one of .*loss-by-time/],
    [{ curves: ['e'] }, /'e' names no curve; use one of 'a', 'H = 8', 'H', 'd'/],
    [{ curves: ['a='] }, /empty label/],
    [{ curves: ['a=d', 'd'] }, /only once/]
  ]
  for (const [wrong, message] of refusals) t.match(reportFigures(study, wrong), { main: /^(?!chosen)/, error: { exitCode: 2, message } })
})

t.test('panels share an axis unless that flattens one of them', async t => {
  const e = experiment({ delays: ['constant', 'straggler:5'] })
  const scales = (losses: number[], pace: number) => {
    const runs = reportedRuns(e, new Map()).map(spec => {
      if (spec.delay === 'constant') return result({ losses: [2, 1.5], spec })
      const run = result({ losses, spec })
      return { ...run, points: run.points.map(point => ({ ...point, time: point.time * pace })) }
    })
    return figuresOf(e, summarise(e, runs, [])).find(f => f.name === 'loss-by-time')!.spec['resolve'].scale
  }
  t.same(scales([2, 1.4], 1.2), { x: 'shared', y: 'shared' })
  t.same(scales([2, 12], 5), { x: 'independent', y: 'independent' })
})

t.test('long labels are whole, and the legend marks the line of one replica', async t => {
  const label = 'gossip on a ring, with a label of nearly sixty characters'
  const e = experiment({ mode: 'real', strategies: ['allreduce', { strategy: 'gossip', label }] })
  const runs = reportedRuns(e, new Map()).map(spec => result({ losses: [2, 0.5], spec }))
  const figures = figuresOf(e, summarise(e, runs, []))
  const svg = (name: string) => renderSvg(figures.find(figure => figure.name === name)!.spec)
  for (const text of ['>allreduce<', `>${label} (one replica)<`]) t.match(await svg('loss-by-time'), text)
  for (const name of ['time-to-target', 'staleness', 'utilisation']) t.match(await svg(name), `>${label}<`)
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
    { strategy: 'allreduce', mean: Number, low: undefined, note: '1 of 3 runs' },
    { strategy: 'gossip', mean: undefined, note: '0 of 3 runs' }
  ])
})
