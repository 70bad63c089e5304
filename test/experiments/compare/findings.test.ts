import t from 'tap'
import { chanceAccuracy } from '../../../experiments/compare/chance.ts'
import { html } from '../../../experiments/compare/report/report.ts'
import { costTable } from '../../../experiments/compare/report/result-tables.ts'
import { summaryOf } from '../../../experiments/compare/report/write.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { summarise } from '../../../experiments/compare/summary.ts'
import type { RunResult, RunSpec } from '../../../experiments/compare/types.ts'
import { experiment, result, study, withSpread } from './fixtures.ts'

/** Returns the summary of an untuned comparison. Unless `outcome` says otherwise, a run reaches the target after 1 s and ends at 90 %. */
function read(settings: Record<string, unknown>, outcome: (spec: RunSpec) => Partial<RunResult>): string {
  const e = experiment({ seeds: 4, ...settings })
  const results = reportedRuns(e, new Map()).map(spec => ({ ...result({ losses: [2, 0.5], spec }), timeToTarget: 1000, ...outcome(spec) }))
  return summaryOf(study(e, results.map(withSpread)))
}
const ofGossip = (outcome: (seed: number) => Partial<RunResult>) => (spec: RunSpec) => (spec.label === 'gossip' ? outcome(spec.seed) : {})
const topics = (summary: string) => Array.from(summary.matchAll(/^\d\. (.*?): /gm), ([, topic]) => topic)

t.test('a difference is reported if its confidence interval excludes zero', async t => {
  const text = read(
    {},
    ofGossip(seed => ({ timeToTarget: 495 + 2 * seed, accuracy: 0.88 }))
  )
  t.match(text, '1. Time to test loss 1: allreduce takes 1 s. gossip (0.5 s, speedup 2.00 [1.98, 2.02]) is faster.\n')
  t.match(text, '2. Final test accuracy: allreduce ends at 90.0 %. gossip (−2.0 points) is less accurate.\n')
  t.match(text, '3. Learning rate: The rates were not tuned.')
  t.match(text, /12,000 samples .* Times are virtual \(simulated, not measured\).* 4 paired seeds.* No reported run diverged or ended near/)
})

t.test('nothing is claimed from noise, from a rounding error, or from fewer than three seeds', async t => {
  const noise = [0.2, -0.3, 0.25, -0.2]
  const noisy = ofGossip(seed => ({ timeToTarget: 1000 * (1 + noise[seed - 1]!), accuracy: 0.9 + noise[seed - 1]! / 50 }))
  const rounded = ofGossip(() => ({ timeToTarget: 1000.001, accuracy: 0.900001 }))
  for (const text of [read({}, noisy), read({}, rounded)]) {
    t.equal(text.match(/gossip \(.*?\) does not differ significantly/g)?.length, 2)
    t.notMatch(text, /faster|slower|accurate/)
  }
  const single = read({ seeds: 1 }, noisy)
  t.match(single, /The other runs are gossip \(1\.2 s\).*Fewer than three seeds give no confidence intervals/s)
  t.notMatch(single, /faster|slower|significant/)
  t.notMatch(read({ seeds: 2 }, noisy), /faster|slower|significant|\[/)
})

t.test('a difference in accuracy comes with its interval, and with a warning if the numbers of samples differ', async t => {
  const noisy = ofGossip(seed => ({ accuracy: seed % 2 === 0 ? 0.9 : 0.8 }))
  t.match(read({}, noisy), 'gossip (−5.0 ± 9.2 points) does not differ significantly.\n')
  t.match(
    read({ strategies: ['allreduce', { strategy: 'sgp', samples: 24_000 }, { strategy: 'gossip', samples: 3000 }] }, noisy),
    /^2\. Final test accuracy: .* The numbers of samples differ: 3,000 for gossip and 12,000 for allreduce\.$/m
  )
})

t.test('the runs that reached the target are not compared as if they were all the runs', async t => {
  const text = read(
    {},
    ofGossip(seed => ({ timeToTarget: seed < 4 ? 100 : undefined }))
  )
  t.match(text, 'gossip (3 of 4) reaches the target only in some runs.')
  t.notMatch(text, 'faster')
  t.match(
    read({}, spec => (spec.label === 'allreduce' ? { timeToTarget: undefined } : {})),
    'gossip (1 s) has a result in every run. allreduce never reaches the target.'
  )
})

t.test('runs near chance count as not having learned, like those that diverged', async t => {
  const text = read(
    { metric: 'accuracy' },
    ofGossip(seed => ({ timeToTarget: undefined, ...(seed === 1 ? { diverged: true } : { accuracy: seed === 2 ? 0.2 : 0.11 }) }))
  )
  t.match(text, /^2\. Final test accuracy: .* gossip is not compared, because not every run completed\.$/m)
  t.match(
    text,
    'gossip (3 of 4 runs: 1 diverged, 2 near chance) did not learn. Guessing the most frequent class scores 10 %, and near chance means below 19 %.'
  )
  const regression = read({}, () => ({ accuracy: 0 }))
  t.same(topics(regression), ['Time to test loss 1', 'Final test loss', 'Learning rate'], 'runs without an accuracy are not near chance')
})

t.test('chance is the share of the most frequent class among the evaluated samples', async t => {
  const rows = Array.from({ length: 50 }, (_, i) => `${i},${i % 5 === 0 ? 'rare' : 'common'}\n`).join('')
  const folder = t.testdir({ 'train.csv': `x,label\n${rows}`, 'test.csv': `x,label\n${rows}` })
  const chance = (testSamples?: number) => chanceAccuracy({ data: `${folder}?label=label`, testSamples }, AbortSignal.timeout(60_000))
  t.same([await chance(), await chance(2)], [0.8, 0.5])
})

t.test('failed and unfinished runs are counted, and excluded from every mean', async t => {
  const e = experiment({ strategies: ['allreduce', 'gossip', 'sgp'], seeds: 3 })
  const specs = reportedRuns(e, new Map())
  const failures = specs.filter(spec => spec.label === 'sgp').map(spec => ({ spec, error: 'no memory' }))
  const results = specs
    .filter(spec => spec.label !== 'sgp')
    .map(spec => {
      const cut = spec.label === 'gossip' && spec.seed === 2
      return { ...result({ losses: [2, 0.5], accuracy: cut ? 0.1 : 0.9, spec }), incomplete: cut }
    })
  t.match(summarise(e, results, failures, 0.1)[1], { label: 'gossip', unfinished: 1, nearChance: 0, accuracy: { n: 2, mean: 0.9 } })
  const text = summaryOf(study(e, results, { reported: { results, failures } }))
  t.match(text, 'Unfinished runs are excluded for gossip with constant (1 of 3). 3 runs failed and are excluded.')
  t.match(text, 'sgp is not compared')
  t.notMatch(text, 'never reach')
})

t.test('a scaling study leads with its throughput, and compares each series with its own smallest variant', async t => {
  const series = (name: string) => [1, 2, 8].map(trainers => ({ strategy: 'allreduce', label: `${name} ${trainers}`, trainers }))
  const text = read({ strategies: [...series('strong'), ...series('weak')] }, ({ label, trainers }) => {
    const speed = label.startsWith('weak') ? 10 * trainers : { 1: 1, 2: 1.6, 8: 1.2 }[trainers]!
    return { samples: 1000 * speed, time: 1000, timeToTarget: 8000 / speed }
  })
  t.match(text, /^1\. Throughput: strong 8 trains on 1,200 samples\/s, which is 1\.20 times as many as strong 1 \(15 % of linear scaling\)/)
  t.match(text, /The peak is strong 2 with 1,600 samples\/s\. weak 8 .* 8\.00 times as many as weak 1 \(100 % of linear scaling\)\.\n/)
  t.match(text, 'weak 1 takes 0.8 s. weak 8 (0.1 s, speedup 8.00) and weak 2 (0.4 s, speedup 2.00) are faster.')
})

t.test('the table of costs has the speedup and the efficiency of a series', async t => {
  const e = experiment({ strategies: [2, 4, 8].map(trainers => ({ strategy: 'allreduce', label: `weak ${trainers}`, trainers })) })
  const results = reportedRuns(e, new Map()).map(spec => ({ ...result({ losses: [2, 0.5], spec }), samples: 100 * (spec.trainers + 2) }))
  const { head, rows } = costTable(e, summarise(e, results, []))
  const column = (name: string) => rows.map(row => row[head.indexOf(name)])
  t.same(column('speedup'), ['1.00', '1.50', '2.50'])
  t.same(column('scaling efficiency (%)'), ['100', '75', '63'])
})

t.test('a comparison of codecs states the bytes, and the least traffic that keeps the accuracy', async t => {
  const outcomes: Record<string, Partial<RunResult>> = {
    plain: { bytes: 400e6 },
    int8: { bytes: 100e6, accuracy: 0.895 },
    sign: { bytes: 12.5e6, accuracy: 0.7 }
  }
  const codecs = ['int8', 'sign'].map(codec => ({ strategy: 'allreduce', label: codec, options: { codec } }))
  const text = read({ strategies: [{ strategy: 'allreduce', label: 'plain' }, ...codecs] }, spec => outcomes[spec.label]!)
  t.match(
    text,
    'Traffic: With plain, the trainers send 400 MB per run. sign sends the least (12.5 MB, or 32.0 times less), and has a final'
  )
  t.match(text, 'at most one point of mean accuracy, int8 sends the least (100 MB, or 4.00 times less).')
  t.match(text, 'Encoding and decoding take no time.')
})

t.test('a large comparison still has five findings and narrow tables, below its findings and main figure', async t => {
  const strategies = Array.from({ length: 12 }, (_, i) => ({ strategy: 'allreduce', label: `v${i}`, trainers: i + 20 }))
  const e = experiment({ strategies, delays: ['constant', 'exponential', 'straggler:5'] })
  const results = reportedRuns(e, new Map()).map(spec => ({
    ...result({ losses: [2, 0.5], accuracy: spec.label === 'v3' ? 0.1 : 0.9, spec }),
    bytes: 2 ** spec.trainers,
    timeToTarget: spec.trainers * (spec.delay === 'constant' ? 100 : 300)
  }))
  const text = summaryOf(study(e, results.map(withSpread)))
  const times = ['constant', 'straggler:5'].map(delay => `Time to test loss 1 (${delay})`)
  t.same(topics(text), ['Runs that did not learn', ...times, 'Final test accuracy (straggler:5)', 'Learning rate'])
  t.match(text, '10 variants do not differ significantly (0.0 points each).')
  t.match(text, '11 variants are slower, from v1 (2.1 s, speedup 0.95) to v11 (3.1 s, speedup 0.65).')
  t.match(text, /Compared with constant, the speed changes by a factor between 0\.33 for v\d+ and 0\.33 for v\d+\./)
  const figures = ['other', 'main'].map(name => ({ figure: { name, title: name, caption: '', spec: {} }, svg: '<svg ></svg>' }))
  const page = html({ study: study(e, results), cells: summarise(e, results, [], 0.1), figures, main: 'main' })
  t.match(page, /<h2>Findings<\/h2>\n<ol>.*<\/ol>\n<figure id="main">.*<table>.*<figure id="other">/s)
  const columns = Array.from(page.matchAll(/<thead>.*?<\/thead>/g), ([head]) => head.split('<th>').length - 1)
  t.equal(Math.max(...columns), 7)
})

t.test('a strategy is only ahead while the curves still rise and the rates are untuned', async t => {
  const rising = (gain: number) => (spec: RunSpec) => {
    const accuracy = spec.label === 'gossip' ? 0.92 : 0.9
    const [first, last] = result({ losses: [2, 0.5], accuracy, spec }).points
    return { accuracy, points: [{ ...first!, accuracy: accuracy - gain }, last!] }
  }
  t.match(read({}, rising(0.01)), 'gossip (+2.0 points) is ahead. The curves are still improving')
  t.notMatch(read({}, rising(0.01)), 'accurate')
  t.match(read({}, rising(0.001)), 'gossip (+2.0 points) is more accurate.\n')
  t.match(read({ tune: true }, rising(0.01)), 'gossip (+2.0 points) is more accurate.')
})
