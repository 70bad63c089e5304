// Compares each method with numbers from its reference implementation. Each fixture names its source.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { createOptimizer, type OptimizerSpec } from '../../../training/optimizers/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import { World } from '../strategies/harness.ts'
import { fixture, gradient, initial, maxDifference, names, problem, RATE, rankOf, SIZE, tensors, train } from './problem.ts'

const seed = String(testSeed())
t.comment('seed', seed)

type Options = Record<string, number | string>

t.test('streaming-diloco reproduces every step of the regression fixtures of torchft exactly', async t => {
  const { cases } = fixture<{ cases: { options: Options; history: number[][] }[] }>('torchft-regression')
  t.equal(cases.length, 6)
  for (const { options, history } of cases) {
    const seen = new Map(names(2).map(name => [name, [] as number[][]]))
    const world = new World({
      ...{ strategy: strategyNamed('streaming-diloco'), options, rng: createRng(seed), size: 2 },
      engine: {
        gradients: ({ name, arenas }) => void seen.get(name)!.push([...arenas.parameters]),
        apply: ({ arenas }) => arenas.parameters.set(arenas.parameters.map(w => w - 2))
      }
    })
    for (const name of names(2)) world.add(name).lastStep = history.length
    world.load({ parameters: [1, 1] })
    world.group(1, names(2), () => 0)
    world.run()
    for (const steps of seen.values()) t.strictSame(steps, history, JSON.stringify(options))
  }
})

t.test('streaming-diloco matches torchft with an outer Nesterov momentum and ranks that differ', async t => {
  const { cases } = fixture<{ cases: { options: Options; steps: number; replicas: number[][] }[] }>('streaming-diloco')
  for (const { options, steps, replicas } of cases) {
    const seen: Float32Array[] = []
    // The job runs for longer, because its last step would merge all fragments.
    const world = problem('streaming-diloco', {
      ...{ seed, options, ranks: replicas.length, steps: steps + 1 },
      onCommit({ name, arenas }, step) {
        if (step === steps) seen[rankOf(name)] = arenas.parameters.slice()
      }
    })
    world.group(1, names(replicas.length), () => 0)
    world.run()
    for (const [rank, expected] of replicas.entries()) {
      const difference = maxDifference(seen[rank], expected)
      t.ok(difference < 1e-5, `${JSON.stringify(options)}, rank ${rank}: ${difference}`)
    }
  }
})

for (const name of ['sparseloco', 'demo']) {
  t.test(`${name} matches its authors' code on three ranks, in the parameters and in a rank's own buffer`, async t => {
    const { cases } = fixture<{ cases: { options: Options; steps: number; parameters: number[]; buffer: number[] }[] }>(name)
    for (const { options, steps, parameters, buffer } of cases) {
      const { alive } = train(name, { seed, options, ranks: 3, steps })
      const difference = Math.max(
        maxDifference(alive[0].arenas.parameters, parameters),
        maxDifference(alive[2].arenas.state.subarray(-SIZE), buffer)
      )
      t.ok(difference < 1e-5, `${JSON.stringify(options)}: ${difference}`)
      for (const { arenas } of alive) t.strictSame(arenas.parameters, alive[0].arenas.parameters, 'the replicas have the same bits')
    }
  })
}

t.test('muon matches torch.optim.Muon on the matrices and torch.optim.AdamW on the vectors', async t => {
  const { cases } = fixture<{ cases: { optimizer: OptimizerSpec; steps: number; float32: number[]; bfloat16: number[] }[] }>('muon')
  for (const { optimizer: spec, steps, float32, bfloat16 } of cases) {
    const optimizer = createOptimizer(spec, { total: SIZE, parameters: tensors.map(tensor => ({ ...tensor, lrMult: 1, decayMult: 1 })) })
    const parameters = initial()
    const state = new Float32Array(optimizer.stateFloats)
    for (let step = 1; step <= steps; step++) {
      optimizer.apply({ parameters, gradients: parameters.map((w, i) => 4 * gradient(0, step, i, w)), state, rate: RATE, scale: 1 / 4 })
    }
    const [exact, rounded] = [maxDifference(parameters, float32), maxDifference(parameters, bfloat16) / maxDifference(initial(), bfloat16)]
    t.ok(exact < 1e-5, `${JSON.stringify(spec)} with PyTorch's iteration in float32: ${exact}`)
    t.ok(rounded < 0.03, `with PyTorch's iteration in bfloat16, relative to the largest change: ${rounded}`)
  }
})
