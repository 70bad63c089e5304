import t from 'tap'
import { checkSpec } from '../../../training/job/records.ts'
import { withShortJobDefaults, withUsualRounds } from '../../../training/job/short-jobs.ts'
import { WEAK_DEFAULTS, weakDefaultsWarnings } from '../../../training/job/weak-defaults.ts'
import { type StrategyOptions, strategies } from '../../../training/strategies/index.ts'

function fitted(strategy: string, steps: number, strategyOptions = {}) {
  const spec = checkSpec({
    model: 'train.py',
    scriptArgs: [],
    engine: 'pytorch',
    data: 'python:train_dataset',
    strategy,
    strategyOptions
  })
  return withShortJobDefaults({ ...spec, epochs: 2, globalBatch: 10 }, 5 * steps)
}

const optionsOf = (...job: Parameters<typeof fitted>) => fitted(...job).spec.strategyOptions

function roundOf(name: string, options: StrategyOptions): number {
  const strategy = strategies.get(name)!
  return strategy.localSteps?.(strategy.create(options)) ?? 1
}

t.test('every strategy gets 20 rounds, or as many as its fragments allow', async t => {
  const least: Record<string, number> = { 'streaming-diloco': 4, 'decoupled-diloco': 8 }
  const tooLong = [...strategies.keys()].flatMap(name =>
    [2, 20, 78, 158, 600, 9998].flatMap(steps => {
      const round = roundOf(name, optionsOf(name, steps))
      return round <= Math.max(steps / 20, least[name] ?? 1) ? [] : [`${name} has rounds of ${round} in ${steps} steps`]
    })
  )
  t.same(tooLong, [])
  t.same(optionsOf('streaming-diloco', 100, { fragments: 5, delay: 3 })['h'], 20)
})

t.test('a short job says what it has changed, and its advice undoes that', async t => {
  t.match(fitted('diloco', 600).warnings, [/only 600 steps, so it uses h=30, outer-lr=0.7, outer-momentum=0.6; .* h=500$/])
  t.same(optionsOf('diloco', 10), { h: 1, 'outer-lr': 1, 'outer-momentum': 0 })
  for (const name of strategies.keys()) {
    const usual = withUsualRounds(name)
    t.match(fitted(name, 10, usual), { warnings: { length: 0 } }, name)
    t.equal(roundOf(name, usual), roundOf(name, {}), name)
  }
})

t.test("a long job and the user's options stay as they are", async t => {
  for (const name of strategies.keys()) t.same(optionsOf(name, 10_000), {}, name)
  t.same(optionsOf('diloco', 80, { h: 500 }), { h: 500 })
  t.same(optionsOf('diloco', 80, { 'outer-lr': 0.5 }), { h: 4, 'outer-lr': 0.5 })
  t.equal(optionsOf('async-diloco', 80, { dynamic: false })['dynamic'], false)
})

t.test('a strategy with weak defaults is named with a better one, unless the user has tuned it', async t => {
  const warnings = (strategy: string, strategyOptions = {}) => weakDefaultsWarnings({ strategy, strategyOptions })
  t.match(warnings('bmuf', { codec: 'int8' }), [/bmuf trains .* clearly worse .* --strategy local-sgd$/])
  t.same([...warnings('bmuf', { 'block-momentum': 0.3 }), ...warnings('diloco')], [])
  for (const [name, better] of WEAK_DEFAULTS) t.ok(strategies.has(name) && strategies.has(better) && !WEAK_DEFAULTS.has(better), name)
})
