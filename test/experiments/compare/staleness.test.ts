import t from 'tap'
import { warningsOf } from '../../../experiments/compare/report/warnings.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import {
  addHistograms,
  modelledWorkload,
  parseDelay,
  parseNetwork,
  simulate,
  strategyNamed,
  summariseHistogram
} from '../../../experiments/simulator/index.ts'
import { experiment, result, study } from './fixtures.ts'

async function gossipUnder(delay: string) {
  const { trainers } = await simulate({
    ...{ strategy: strategyNamed('gossip'), trainers: 4, batch: 1, budget: 800, computeMs: 10, seed: 1 },
    ...{ workload: modelledWorkload({ size: 100, samples: 800 }), delay: parseDelay(delay), network: parseNetwork('10gbe') }
  })
  const staleness = addHistograms(trainers.map(({ accounts }) => accounts.staleness))
  const of = experiment({ strategies: ['gossip'], delays: [delay], trainers: 4 })
  const runs = reportedRuns(of, new Map()).map(spec => ({ ...result({ losses: [2, 1], spec }), staleness }))
  return { mean: summariseHistogram(staleness).mean, warnings: warningsOf(study(of, runs)) }
}

t.test('a report warns that trainers in lockstep have no staleness, and the delay model that it advises gives them some', async t => {
  const equal = await gossipUnder('constant')
  t.match(equal, { mean: 0, warnings: [/^gossip: no gradient was stale/] })
  const { mean, warnings } = await gossipUnder(/delay model (\S+)/.exec(equal.warnings[0]!)![1]!)
  t.ok(mean > 0.3 && mean < 0.5, `the mean staleness is ${mean}`)
  t.same(warnings, [])
})
