import t from 'tap'
import { checkSpec } from '../../../training/job/records.ts'
import { withShortJobDefaults } from '../../../training/job/script/short-jobs.ts'
import { strategies } from '../../../training/strategies/index.ts'

function fitted(strategy: string, steps: number, strategyOptions = {}) {
  const spec = checkSpec({
    model: 'train.py',
    scriptArgs: [],
    engine: 'pytorch',
    data: 'python:train_dataset',
    epochs: 2,
    globalBatch: 10,
    strategy,
    strategyOptions
  })
  return withShortJobDefaults(spec, 5 * steps)
}

t.test('only a short job with the default options loses its outer optimizer, and it says so', async t => {
  t.match(fitted('diloco', 80), { spec: { strategyOptions: { 'outer-lr': 1, 'outer-momentum': 0 } }, warnings: [/only 80 steps.*h=N/] })
  t.same(fitted('diloco', 10_000).spec.strategyOptions, {})
  for (const given of [{ h: 500 }, { 'outer-lr': 0.7 }]) t.same(fitted('diloco', 80, given).spec.strategyOptions, given)
})

t.test('every strategy accepts the options of a short job', async t => {
  for (const [name, strategy] of strategies) t.doesNotThrow(() => strategy.create(fitted(name, 10).spec.strategyOptions), name)
})
