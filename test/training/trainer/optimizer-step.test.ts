import t from 'tap'
import type { Engine } from '../../../index.ts'
import type { OptimizerSpec } from '../../../training/optimizers/index.ts'
import { changedStatistic, OptimizerStep } from '../../../training/trainer/run/optimizer-step.ts'
import { engineWith } from '../engines/partial-engine.ts'

const DENOMINATOR = 4

/** Trains tensors of four elements each. In a step, a tensor has the given gradient in all elements, or none. */
function trained(optimizer: OptimizerSpec, names: string[], steps: (number | undefined)[][], traits: Partial<Engine> = {}) {
  const total = 4 * names.length
  const parameters = names.map((name, i) => ({ name, shape: [2, 2], offset: 4 * i, size: 4, lrMult: 1, decayMult: 1 }))
  const step = new OptimizerStep(engineWith({ layout: { total, parameters }, tracksUsage: true, ...traits }), { optimizer, lr: 0.1 })
  const arenas = {
    parameters: new Float32Array(total + names.length).fill(1, 0, total),
    optimizer: new Float32Array(step.optimizer.stateFloats)
  }
  for (const [i, values] of steps.entries()) {
    const usage = values.map(value => (value === undefined ? 0 : DENOMINATOR))
    const gradients = Float32Array.of(...values.flatMap(value => Array(4).fill(value ?? 0)), ...usage, 1, DENOMINATOR, 0, DENOMINATOR)
    step.apply({ ...arenas, gradients }, i, 1)
  }
  return names.map((_, i) => arenas.parameters[4 * i]!)
}

t.test('a parameter takes only the steps in which a trainer has used it, even with a gradient of zero', async t => {
  const weightDecay = 0.1
  const specs: OptimizerSpec[] = [
    { name: 'sgd', momentum: 0.9, weightDecay },
    { name: 'adamw', weightDecay },
    { name: 'lamb', weightDecay },
    { name: 'rmsprop', weightDecay },
    { name: 'sgd', weightDecay, groups: [{ parameters: 'rare', optimizer: { name: 'adam' } }] }
  ]
  const steps = [
    [1, undefined, undefined],
    [2, undefined, 3],
    [1, undefined, undefined],
    [2, undefined, 0]
  ]
  for (const spec of specs) {
    const [, never, rare] = trained(spec, ['always', 'never', 'rare'], steps)
    t.same([never, rare], [1, ...trained(spec, ['rare'], [[3], [0]])], spec.name)
    t.not(rare, trained(spec, ['rare'], [[3]])[0])
  }
  t.equal(trained({ name: 'muon', weightDecay }, ['always', 'never', 'rare'], steps)[1], 1)
})

t.test("a summed loss is not divided, and an engine's own rate replaces the job's", async t => {
  t.same(trained({ name: 'sgd' }, ['w'], [[2]], { sumsLoss: true, baseRate: () => 0.25 }), [0.5])
})

t.test('a running variance stays between valid values although other trainers change it during the step', async t => {
  const variances = [1e-4, 0.01, 0.5, 1, 30]
  const triples = variances.flatMap(started => variances.flatMap(present => variances.map(batch => [started, present, batch])))
  const results = triples.map(([started, present, batch]) => changedStatistic(present, 0.1 * (batch - started), started))
  t.same([Math.min(...results), Math.max(...results)], [1e-4, 30])
  t.equal(changedStatistic(0.5, -1, 0.5), -0.5, 'a statistic that nobody else has changed takes the whole change')
})
