import t from 'tap'
import { conclusions } from '../../../experiments/compare/report/conclusions.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { summarise } from '../../../experiments/compare/summary.ts'
import type { RunSpec } from '../../../experiments/compare/types.ts'
import { experiment, result } from './fixtures.ts'

function read(seeds: number, losses: (spec: RunSpec) => number[], accuracy: (spec: RunSpec) => number = () => 0.9): string {
  const e = experiment({ seeds })
  const results = reportedRuns(e, new Map()).map(spec => result({ losses: losses(spec), accuracy: accuracy(spec), spec }))
  return conclusions(e, summarise(e, results, []), [])
}

t.test('a difference is reported if its confidence interval excludes zero', async t => {
  const text = read(
    4,
    spec => (spec.strategy === 'gossip' ? [2, 1 - spec.seed / 100] : [2, 1.6, 1.2, 1 - spec.seed / 100]),
    spec => (spec.strategy === 'gossip' ? 0.88 : 0.9) + spec.seed / 1000
  )
  t.match(text, /gossip took 0\.\d\d times as long as allreduce \(95 % interval/)
  t.match(text, /Final accuracy relative to allreduce, in percentage points: gossip −2\.0/)
  t.match(text, /simulated, not measured/)
})

t.test('nothing is claimed where the intervals overlap, or with one seed, or where the target was never reached', async t => {
  const noise = [0.2, -0.3, 0.25, -0.2]
  const text = read(
    4,
    spec => [2, 1.3, 0.8 + (spec.strategy === 'gossip' ? noise[spec.seed - 1]! / 2 : 0)],
    spec => 0.9 + (spec.strategy === 'gossip' ? noise[spec.seed - 1]! / 50 : 0)
  )
  t.match(text, /time to reach test loss 1 does not differ significantly from allreduce for gossip/)
  t.notMatch(text, /times as long/)
  t.notMatch(text, /Final accuracy relative to/)
  t.match(
    read(1, () => [2, 0.5]),
    /One seed gives no confidence intervals, so no conclusions are drawn/
  )
  t.match(
    read(2, () => [2, 1.5]),
    /allreduce and gossip never reached test loss 1/
  )
})

t.test('a strategy without a valid run is not described as never reaching the target', async t => {
  const e = experiment({ seeds: 2 })
  const results = reportedRuns(e, new Map())
    .filter(spec => spec.strategy !== 'gossip')
    .map(spec => result({ losses: [2, 1.5], accuracy: 0.9, spec }))
  const failures = reportedRuns(e, new Map())
    .filter(spec => spec.strategy === 'gossip')
    .map(spec => ({ spec, error: 'no memory' }))
  const text = conclusions(e, summarise(e, results, failures), failures)
  t.match(text, /: allreduce never reached test loss 1\./)
  t.match(text, /2 runs failed and are excluded/)
})

t.test('the surviving runs are not compared as if they were all the runs', async t => {
  const e = experiment({ seeds: 5 })
  const results = reportedRuns(e, new Map()).map(spec => {
    const lost = spec.strategy === 'gossip' && spec.seed > 3
    return { ...result({ losses: spec.strategy === 'gossip' ? [2, 0.5] : [2, 1.6, 0.9], accuracy: 0.9, spec }), diverged: lost }
  })
  const text = conclusions(e, summarise(e, results, []), [])
  t.match(text, /Only some runs of gossip \(3 of 5\) reached the target, so their times are not compared\./)
  t.notMatch(text, /times as long|points/)
  t.match(text, /Runs diverged for gossip with delay model constant \(2 of 5\)/)
})

t.test('an unfinished run is reported and excluded from every mean', async t => {
  const e = experiment({ seeds: 3 })
  const results = reportedRuns(e, new Map()).map(spec => {
    const cut = spec.strategy === 'gossip' && spec.seed === 2
    return { ...result({ losses: [2, 0.5], accuracy: cut ? 0.1 : 0.9, spec }), incomplete: cut }
  })
  const cells = summarise(e, results, [])
  const gossip = cells.find(cell => cell.label === 'gossip')!
  t.same([gossip.unfinished, gossip.diverged, gossip.accuracy.n], [1, 0, 2])
  t.ok(Math.abs(gossip.accuracy.mean - 0.9) < 1e-12)
  t.match(conclusions(e, cells, []), /Unfinished runs are excluded for gossip with delay model constant \(1 of 3\)/)
})

t.test('runs that diverged at the configured learning rate are reported next to the tuned ones', async t => {
  const e = experiment({ seeds: 2, tune: true })
  const results = reportedRuns(e, new Map(e.strategies.map(({ label }) => [label, { lr: 0.01 }]))).map(spec => ({
    ...result({ losses: [2, 0.5], spec }),
    diverged: spec.label === 'gossip' && spec.rate === 'given' && spec.seed === 2
  }))
  t.match(
    conclusions(e, summarise(e, results, []), []),
    /Runs diverged for gossip with delay model constant at the configured learning rate 0\.02 \(1 of 2\)\./
  )
})
