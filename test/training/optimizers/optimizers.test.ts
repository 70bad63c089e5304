// Compares every optimizer with a float64 reference written from the papers' formulas, and tests their shared behaviour.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import {
  createGradientRule,
  createOptimizer,
  type OptimizerLayout,
  type OptimizerSpec,
  optimizerNames
} from '../../../training/optimizers/index.ts'
import { testSeed } from '../../seed.ts'
import { reference } from './references.ts'

const seed = String(testSeed())
t.comment('seed', seed)

/** Three tensors with different multipliers. The last one is a bias. */
const layout: OptimizerLayout = {
  total: 76,
  parameters: [
    { offset: 0, size: 40, lrMult: 1, decayMult: 1 },
    { offset: 40, size: 33, lrMult: 2, decayMult: 1 },
    { offset: 73, size: 3, lrMult: 2, decayMult: 0 }
  ]
}

const specs: OptimizerSpec[] = [
  { name: 'sgd', momentum: 0.9, l1: 0.001 },
  { name: 'adagrad' },
  { name: 'adagrad', weightDecay: 0.01, epsilon: 1e-4 },
  { name: 'adadelta', weightDecay: 0.01 },
  { name: 'adadelta', rho: 0.5, epsilon: 1e-3, clipNorm: 1 },
  { name: 'rmsprop', l1: 0.01, epsilon: 1e-3 },
  { name: 'rmsprop', momentum: 0.9, rho: 0.8, weightDecay: 0.01, epsilon: 1e-3 },
  { name: 'adam' },
  { name: 'adam', form: 'caffe', weightDecay: 0.01, beta1: 0.8, beta2: 0.99, epsilon: 1e-4 },
  { name: 'adamw', weightDecay: 0.1, l1: 0.001, epsilon: 1e-4 },
  { name: 'adamw', form: 'caffe', weightDecay: 0.1, clipNorm: 0.5 },
  { name: 'lars', weightDecay: 0.01, trust: 0.05 },
  { name: 'lars', weightDecay: 0.01, trust: 0.05, nesterov: true, momentum: 0.5, clipNorm: 2 },
  { name: 'lars', momentum: 0 },
  { name: 'lamb', weightDecay: 0.1 },
  { name: 'lamb', beta1: 0.5, beta2: 0.9, epsilon: 1e-3, l1: 0.01 }
]

for (const spec of specs) {
  t.test(`${JSON.stringify(spec)} matches a float64 reference to float32 precision for a hundred steps`, async t => {
    const rng = createRng(`${seed}/${JSON.stringify(spec)}`)
    const optimizer = createOptimizer(spec, layout)
    const parameters = Float32Array.from({ length: 80 }, () => rng.normal())
    const tail = parameters.slice(76)
    const state = new Float32Array(optimizer.stateFloats)
    const exact = reference(spec, layout, parameters)
    let worst = 0
    for (let step = 0; step < 100; step++) {
      const gradients = Float32Array.from({ length: 79 }, () => 64 * rng.normal())
      const rate = 0.02 * 0.5 ** Math.floor(step / 30)
      optimizer.apply({ parameters, gradients, state, rate, scale: 1 / 64 })
      const w = exact.step(gradients, rate, 1 / 64)
      for (let i = 0; i < 76; i++) worst = Math.max(worst, Math.abs(parameters[i]! - w[i]!) / Math.max(1, Math.abs(w[i]!)))
    }
    t.ok(worst < 3e-5, `the largest deviation is ${worst}`)
    t.same(parameters.slice(76), tail, 'what lies behind the parameters is left alone')
  })
}

t.test('for external update rules, clipping, decay and multipliers are folded into the gradients', async t => {
  const rng = createRng(`${seed}/gradients`)
  const parameters = Float32Array.from({ length: 80 }, () => rng.normal())
  const given = Float32Array.from({ length: 79 }, () => 64 * rng.normal())
  const names = ['a', 'b', 'c']
  const named = { ...layout, parameters: layout.parameters.map((p, i) => ({ ...p, name: names[i]! })) }
  for (const spec of [
    { name: 'sgd', momentum: 0.9, weightDecay: 0.1, l1: 0.01, clipNorm: 2 },
    { name: 'adam', weightDecay: 0.1, groups: [{ parameters: 'a', rate: 0.5, optimizer: { name: 'sgd', l1: 0.3 } }] }
  ] as OptimizerSpec[]) {
    const gradients = given.slice()
    createGradientRule(spec, named)(parameters, gradients, 64)
    // Such a gradient must give the same update as plain SGD with the same settings.
    const moved = parameters.slice()
    const { weightDecay, l1, clipNorm, groups } = spec
    const plain = createOptimizer({ name: 'sgd', weightDecay, l1, clipNorm, groups }, named)
    plain.apply({ parameters: moved, gradients: given, state: new Float32Array(0), rate: 1, scale: 1 / 64 })
    const worst = Math.max(...moved.map((w, i) => Math.abs(parameters[i]! - (i < 76 ? gradients[i]! / 64 : 0) - w)))
    t.ok(worst < 1e-5, `the largest deviation is ${worst}`)
    t.same(gradients.slice(76), given.slice(76), 'what lies behind the gradients is left alone')
  }
  const gradients = given.slice()
  const even = { total: 76, parameters: [{ offset: 0, size: 76, lrMult: 1, decayMult: 1 }] }
  createGradientRule({ name: 'sgd', momentum: 0.9 }, even)(parameters, gradients, 49)
  t.same(gradients, given, 'nothing set, nothing changed')
})

t.test('every optimizer describes its state', async t => {
  for (const name of optimizerNames) {
    const optimizer = createOptimizer({ name, ...(name === 'sgd' ? { momentum: 0.9 } : {}) } as OptimizerSpec, layout)
    let end = 0
    for (const { offset, size } of optimizer.stateParts) {
      t.equal(offset, end)
      end += size
    }
    t.equal(end, optimizer.stateFloats, name)
  }
  t.equal(createOptimizer({ name: 'sgd' }, layout).stateFloats, 0, 'plain SGD has none')
})

t.test('a copied state gives bit-identical updates', async t => {
  for (const spec of specs) {
    const rng = createRng(`${seed}/resume/${JSON.stringify(spec)}`)
    const gradients = Array.from({ length: 8 }, () => Float32Array.from({ length: 76 }, () => rng.normal()))
    const start = Float32Array.from({ length: 76 }, () => rng.normal())
    const run = (from: { parameters: Float32Array; state: Float32Array }, steps: Float32Array[]) => {
      const optimizer = createOptimizer(spec, layout)
      for (const g of steps) optimizer.apply({ ...from, gradients: g, rate: 0.01, scale: 0.5 })
      return from
    }
    const { stateFloats } = createOptimizer(spec, layout)
    const whole = run({ parameters: start.slice(), state: new Float32Array(stateFloats) }, gradients)
    const half = run({ parameters: start.slice(), state: new Float32Array(stateFloats) }, gradients.slice(0, 4))
    const resumed = run({ parameters: half.parameters.slice(), state: half.state.slice() }, gradients.slice(4))
    t.same(new Uint32Array(resumed.parameters.buffer), new Uint32Array(whole.parameters.buffer), JSON.stringify(spec))
    t.same(new Uint32Array(resumed.state.buffer), new Uint32Array(whole.state.buffer))
  }
})

t.test('a gradient below the limit is not clipped, and one above it is scaled to the limit', async t => {
  const one: OptimizerLayout = { total: 2, parameters: [{ offset: 0, size: 2, lrMult: 1, decayMult: 1 }] }
  const optimizer = createOptimizer({ name: 'sgd', clipNorm: 5 }, one)
  const step = (gradients: Float32Array) => {
    const parameters = new Float32Array(2)
    optimizer.apply({ parameters, gradients, state: new Float32Array(0), rate: 1, scale: 0.5 })
    return [...parameters]
  }
  t.same(step(Float32Array.of(6, 8)), [-3, -4], 'the mean has norm 5')
  t.same(step(Float32Array.of(12, 16)), [-3, -4])
})

t.test('each parameter group follows its own rule bit for bit, and all are clipped together', async t => {
  const named = { ...layout, parameters: layout.parameters.map((p, i) => ({ ...p, name: ['conv.weight', 'fc.weight', 'fc.bias'][i]! })) }
  const base: OptimizerSpec = { name: 'sgd', momentum: 0.9 }
  const adam: OptimizerSpec = { name: 'adam', l1: 0.01 }
  const together = createOptimizer({ ...base, groups: [{ parameters: 'fc.*', rate: 0.25, optimizer: adam }] }, named)
  const first = createOptimizer(base, { total: 40, parameters: layout.parameters.slice(0, 1) })
  const rest = layout.parameters.slice(1).map(p => ({ ...p, offset: p.offset - 40, lrMult: p.lrMult * 0.25 }))
  const second = createOptimizer(adam, { total: 36, parameters: rest })
  t.equal(together.stateFloats, first.stateFloats + second.stateFloats)
  const rng = createRng(`${seed}/groups`)
  const parameters = Float32Array.from({ length: 76 }, () => rng.normal())
  const apart = parameters.slice()
  const state = new Float32Array(together.stateFloats)
  const states = [new Float32Array(first.stateFloats), new Float32Array(second.stateFloats)]
  for (let step = 0; step < 5; step++) {
    const gradients = Float32Array.from({ length: 76 }, () => rng.normal())
    together.apply({ parameters, gradients, state, rate: 0.1, scale: 0.5 })
    first.apply({ parameters: apart.subarray(0, 40), gradients: gradients.subarray(0, 40), state: states[0]!, rate: 0.1, scale: 0.5 })
    second.apply({ parameters: apart.subarray(40), gradients: gradients.subarray(40), state: states[1]!, rate: 0.1, scale: 0.5 })
  }
  t.same(parameters, apart)
  t.same(state, Float32Array.of(...states[0]!, ...states[1]!))

  const clipped = createOptimizer({ name: 'sgd', clipNorm: 1, groups: [{ parameters: 'fc.bias', optimizer: { name: 'sgd' } }] }, named)
  const moved = new Float32Array(76)
  clipped.apply({ parameters: moved, gradients: new Float32Array(76).fill(1), state: new Float32Array(0), rate: 1, scale: 1 })
  t.ok(Math.abs(moved[0]! + 1 / Math.sqrt(76)) < 1e-6, 'by the norm over all of them')

  const refused = (groups: unknown, message: RegExp) =>
    t.throws(() => createOptimizer({ name: 'sgd', groups } as OptimizerSpec, named), { name: 'InvalidParametersError', message })
  refused([{ parameters: 'nothing*', optimizer: adam }], /'nothing\*' matches no parameter/)
  refused(
    [
      { parameters: '*', optimizer: adam },
      { parameters: 'fc.*', optimizer: adam }
    ],
    /'fc\.\*' matches no parameter that has no updater/
  )
  refused([{ parameters: '*', optimizer: { ...adam, clipNorm: 1 } }], /'clipNorm' and 'groups' apply to all parameters/)
  refused([{ parameters: '*', rate: 0, optimizer: adam }], /'rate' of the group '\*' must be/)
  refused([{ parameters: '*', optimiser: adam }], /a group has no 'optimiser'/)
  refused({}, /'groups' of optimizer 'sgd' must be a list/)
})
