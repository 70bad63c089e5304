import t from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import { simulate as plan } from '../../../experiments/index.ts'
import { realWorkload, rememberSamples, simulate } from '../../../experiments/simulator/index.ts'
import type { OptimizerSpec } from '../../../training/optimizers/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'

t.setTimeout(300_000)
const data = 'digits?train=2000&test=500'
const dataset = rememberSamples(await openDataset(data))

const runs: [string, Record<string, number>, OptimizerSpec, number][] = [
  ['streaming-diloco', { h: 8, fragments: 4, 'outer-momentum': 0.5 }, { name: 'adamw' }, 0.003],
  ['sparseloco', { h: 4, density: 0.1 }, { name: 'adamw' }, 0.003],
  ['demo', {}, { name: 'sgd' }, 0.003],
  ['allreduce', {}, { name: 'muon' }, 0.01]
]

for (const [name, options, optimizer, lr] of runs) {
  t.test(`${name} with ${optimizer.name} trains an MLP while one trainer dies and another joins`, async t => {
    const workload = await realWorkload({ model: 'mlp?hidden=16', data, dataset, seed: 1, optimizer, lr })
    t.teardown(() => workload.close())
    const events = [
      { time: 40, slot: 1, event: 'kill' as const },
      { time: 80, slot: 3, event: 'join' as const }
    ]
    const run = { trainers: 3, batch: 32, budget: 12_000, computeMs: 1, seed: 1, churn: { events }, detection: 5 }
    const { final, churned, samples, lostSamples } = await simulate({ strategy: strategyNamed(name), options, workload, ...run })
    t.same({ churned, samples: samples + lostSamples }, { churned: 2, samples: 12_000 })
    // Guessing scores 0.1.
    t.ok(final!.accuracy > 0.5, `the accuracy is ${final!.accuracy}`)
  })
}

t.test('mesh simulate predicts the traffic of a long run, from the shapes of the model', async t => {
  const strategies = ['allreduce', 'streaming-diloco', 'sparseloco', 'demo']
  const { rows } = await plan({ model: 'gpt2', trainers: [2], networks: ['ideal'], strategies })
  const [, streaming, sparse, demo] = rows.map(row => row.bytesPerStep / rows[0].bytesPerStep)
  const near = (ratio: number, expected: number) => t.ok(ratio > 0.99 * expected && ratio < 1.5 * expected, `${ratio} for ${expected}`)
  t.ok(Math.abs(streaming - 1 / 100) < 1e-4, `${streaming}`)
  // Some of the model's chunks are smaller than 64 × 64.
  near(sparse, 14 / 32 / 32 / 15 / 1.05)
  near(demo, (32 * 44) / 4096 / 32)
  await t.rejects(plan({ parameters: 1e6, batch: 1, stepMs: 1, strategies: ['demo'] }), /demo needs the shapes/)
})
