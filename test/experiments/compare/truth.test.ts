// runs long
// Gives the report generated studies whose truth is known, and reads its sentences.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { runBaselines } from '../../../experiments/compare/baselines.ts'
import { contrastOf } from '../../../experiments/compare/contrasts.ts'
import { metrics } from '../../../experiments/compare/metrics.ts'
import { summaryOf } from '../../../experiments/compare/report/write.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { timeToTarget } from '../../../experiments/compare/target.ts'
import { testSeed } from '../../seed.ts'
import { experiment, result, study } from './fixtures.ts'

const seed = testSeed()
t.comment('seed', seed)
const rng = createRng(seed)

/** Returns a run whose loss falls from 2.3 towards `floor`, and whose accuracy is counted on `tested` samples. */
function runOf(spec, { pace = 1, floor = 0.3, accuracy = 0.8, tested = 10_000 }) {
  const run = result({ spec, losses: Array.from({ length: 12 }, (_, i) => floor + 2 * 0.7 ** i) })
  const counted = i => Math.round(tested * accuracy * (1 - 0.5 ** (i + 1))) / tested
  const points = run.points.map((point, i) => ({ ...point, time: point.time * pace, accuracy: counted(i) }))
  return { ...run, points, time: run.time * pace, accuracy: counted(11), timeToTarget: timeToTarget(points, spec.target) }
}

/** Returns the summaries of studies of allreduce, gossip and their baselines. `outcome` describes a run. */
async function summaries(count, settings, outcome) {
  const of = experiment({ delays: ['straggler:5'], ...settings })
  const execute = async specs => ({ results: specs.map(spec => runOf(spec, {})), failures: [] })
  const reported = await execute(reportedRuns(of, new Map()))
  const baselines = await runBaselines({ experiment: of, tuned: new Map(), reported, execute })
  const draw = ({ results }) => results.map(({ spec }) => runOf(spec, outcome(spec)))
  return Array.from({ length: count }, () =>
    summaryOf(study(of, draw(reported), { baselines: { ...baselines, runs: { results: draw(baselines.runs), failures: [] } } }))
  )
}

const noisy = ({ pace = 1, floor = 0.3, accuracy = 0.8, ...rest } = {}) => ({
  pace: pace * Math.exp(0.05 * rng.normal()),
  floor: floor + 0.01 * rng.normal(),
  accuracy: accuracy + 0.01 * rng.normal(),
  ...rest
})

const CLAIMS = {
  'the early speedup': /speedup of [\d.]+( \[[\d., ]+\])? at the early/,
  'the late speedup': /speedup of [\d.]+( \[[\d., ]+\])? at the late/,
  'the final loss': /changes the final test loss by [+−]\d+\.\d+\./,
  'the time to the target': /\) is (faster|slower)\./,
  'the highest speedup': /highest speedup, \d+\.\d+( \[[\d., ]+\])?\./,
  'the accuracy': /is ((more|less) accurate|ahead|behind)/
}
const shareOf = (texts, pattern) => texts.filter(text => pattern.test(text)).length / texts.length

for (const [seeds, tested] of [
  [2, 50],
  [3, 100],
  [5, 10_000]
]) {
  t.test(`equal strategies differ in at most 5 % of the studies with ${seeds} seeds and ${tested} test samples`, async t => {
    const texts = await summaries(2000, { seeds }, () => noisy({ tested }))
    // A rate of exactly 5 % exceeds this in fewer than one of 50,000 such samples.
    const bound = 0.05 + 4.5 * Math.sqrt((0.05 * 0.95) / texts.length)
    for (const [name, pattern] of Object.entries(CLAIMS)) t.ok(shareOf(texts, pattern) <= bound, `${name}: ${shareOf(texts, pattern)}`)
  })
}

t.test('five seeds find real effects, and never reverse them', async t => {
  const texts = await summaries(200, { seeds: 5 }, ({ label }) =>
    noisy(label === 'gossip' ? { pace: 0.5, floor: 0.2, accuracy: 0.85 } : {})
  )
  for (const [name, pattern] of Object.entries(CLAIMS)) t.ok(shareOf(texts, pattern) > 0.9, `${name}: ${shareOf(texts, pattern)}`)
  t.equal(shareOf(texts, /is slower|less accurate|is behind|speedup of 0/), 0)
})

t.test('a fast baseline that misses a target by chance is not replaced by a slow one', async t => {
  // Gossip is as fast as balanced allreduce, and the experiment's own target is where all runs end.
  const outcome = ({ label }) => noisy({ pace: ['gossip', 'balanced allreduce'].includes(label) ? 1 : 5 })
  const texts = await summaries(300, { seeds: 3, target: { loss: 0.35 } }, outcome)
  const speedups = texts.flatMap(text => Array.from(text.matchAll(/speedup(?: of|,) (\d+\.\d+)/g), ([, speedup]) => Number(speedup)))
  t.ok(speedups.length > 600 && Math.max(...speedups) < 1.5, `the highest speedup is ${Math.max(...speedups)}`)
  t.equal(shareOf(texts, /At the late target it is balanced allreduce \(/), 1)
  t.ok(shareOf(texts, /no fair speedup over the baselines: balanced allreduce is faster than .*, but misses it in 1 of 3 runs/) > 0)
})

t.test('a fast baseline with a codec counts if it misses narrowly, and is named if it ends clearly worse', async t => {
  const endingAt = floor => summaries(1, {}, ({ label }) => (label.endsWith('int8') ? { pace: 0.1, floor } : {}))
  t.match(await endingAt(0.32), [/At the late target it is balanced allreduce with int8/])
  t.match(await endingAt(0.8), [/balanced allreduce with int8 \(0\.840 after 0\.12 s\) is a faster baseline, but misses that target/])
})

t.test('seeds that make no difference are named, and show no significance', async t => {
  const [text] = await summaries(1, { seeds: 5 }, ({ label }) => (label === 'gossip' ? { pace: 0.9, floor: 0.29, accuracy: 0.81 } : {}))
  for (const pattern of Object.values(CLAIMS)) t.notMatch(text, pattern)
  t.match(text, 'gossip (+1.0 points) cannot be tested, because every seed gives the same values.')
  t.match(text, 'The seeds have made no difference to allreduce and gossip')
})

t.test('findings that disagree say why', async t => {
  const outcome = ({ label }) => noisy(label === 'gossip' ? { pace: 0.6, floor: 0.6, accuracy: 0.95 } : {})
  const [text] = await summaries(1, { seeds: 8, target: { loss: 2 } }, outcome)
  t.match(text, /The speedup of gossip depends on the target: it is 1\.\d+ to reach test loss 2, and 0\.\d+ to stay at test loss 0\.\d+/)
  t.match(text, /is more accurate\. The test loss ranks gossip the other way/)
})

t.test('groups with different seeds, sizes and spreads differ in at most 5 % of the cases, unless they really do', async t => {
  const of = experiment()
  const group = (first, seeds, spread, loss = 1) => ({
    seeds,
    runs: new Map(Array.from({ length: seeds }, (_, i) => [first + i, { loss: loss + spread * rng.normal(), points: [] }]))
  })
  const share = (verdicts, draw) =>
    Array.from({ length: 2000 }, draw).filter(cells => verdicts.includes(contrastOf(of, metrics.loss, ...cells).verdict)).length / 2000
  for (const [few, many] of [
    [3, 3],
    [3, 8],
    [4, 5]
  ]) {
    const rate = share(['better', 'worse'], () => [group(0, few, 0.1), group(100, many, 0.02)])
    t.ok(rate <= 0.05 + 4.5 * Math.sqrt((0.05 * 0.95) / 2000), `${few} and ${many} runs: ${rate}`)
  }
  t.ok(share(['better'], () => [group(0, 4, 0.02), group(100, 5, 0.02, 0.9)]) > 0.9)
})
