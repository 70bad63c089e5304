// runs long
import t from 'tap'
import { checkStrategy, type ProgressRun } from '../../../experiments/conformance/index.ts'
import { CONDITIONS, measureProgress } from '../../../experiments/conformance/progress.ts'
import { parseNetwork } from '../../../experiments/simulator/index.ts'
import { strategies, strategyNamed } from '../../../training/strategies/index.ts'
import { boundsOf, fastest, rules, sum } from './expected-progress.ts'

const gossip = strategyNamed('gossip')
t.setTimeout(240_000)

for (const [name, strategy] of strategies) {
  t.test(`${name} makes the progress that its rule gives for a constant gradient`, async t => {
    for (const condition of CONDITIONS) {
      const run = await measureProgress(strategy, condition, { options: rules[name].options, steps: 120 })
      const [least, most] = boundsOf(rules[name], run)
      t.ok(run.progress >= least && run.progress <= most, `${condition}: ${run.progress}, expected ${least} to ${most}`)
    }
  })
}

t.test('gossip keeps nine tenths of the fastest pace with 2 to 64 trainers, of which a quarter or half are slow', async t => {
  for (const [trainers, stragglers] of [
    [2, 1],
    [8, 4],
    [64, 16]
  ]) {
    for (const condition of ['straggler', 'pause', 'leave'] as const) {
      const run = await measureProgress(gossip, condition, { trainers, stragglers, steps: 80 })
      t.ok(run.progress >= 0.9 * fastest(run), `${trainers} trainers, ${condition}: ${run.progress} of ${fastest(run)}`)
    }
  }
})

// A share that has travelled for τ steps takes back less than τ/2 of them, and a trainer sends one at a time.
t.test('gossip keeps two thirds of that pace when shares travel for several steps', async t => {
  for (const network of ['5ms/1gbps', '0.1ms/0.0001gbps', '100ms/1gbps']) {
    const run = await measureProgress(gossip, 'straggler', { trainers: 8, stragglers: 2, network: parseNetwork(network) })
    t.ok(run.progress >= (2 / 3) * fastest(run), `${network}: ${run.progress} of ${fastest(run)}`)
  }
})

t.test('the slow trainer is the one that reports a high staleness', async t => {
  for (const name of ['gossip', 'gosgd', 'ad-psgd', 'softsync', 'downpour', 'fasgd', 'dc-asgd', 'easgd', 'eamsgd', 'async-diloco']) {
    const { staleness } = await measureProgress(strategyNamed(name), 'straggler', { options: rules[name].options, steps: 60 })
    const [slow, ...fast] = Object.values(staleness).map(values => sum(values) / values.length)
    t.ok(slow > 5 * Math.max(...fast), `${name}: ${slow} and ${fast}`)
  }
})

t.test('checkStrategy holds a plug-in to the progress that its author expects', async t => {
  const settings = { steps: 60, progress: (run: ProgressRun) => [0.9 * fastest(run), Infinity] as const }
  await t.resolves(checkStrategy(gossip, settings))
  await t.rejects(checkStrategy(strategyNamed('gosgd'), settings), { message: /'straggler': the strategy makes a progress of \d/ })
})
