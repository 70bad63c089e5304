import type { Test } from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import { realWorkload, rememberSamples, simulate } from '../../../experiments/simulator/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'

const data = 'digits?train=4000&test=1000'

/** Returns the accuracy of an MLP that simulated trainers train on synthetic digits by allreduce with `options`. */
async function accuracy(
  options: Record<string, string | number | boolean>,
  run: {
    trainers: number
    batch: number
    samples: number
    lr: number
    momentum: number
    seed: number
  }
): Promise<number> {
  const { trainers, batch, samples, lr, momentum, seed } = run
  const dataset = rememberSamples(await openDataset(data))
  const workload = await realWorkload({ model: 'mlp?hidden=32', data, dataset, seed, optimizer: { name: 'sgd', momentum }, lr })
  const strategy = strategyNamed('allreduce')
  const { final } = await simulate({ strategy, options, trainers, workload, batch, budget: samples, computeMs: 1, seed })
  await workload.close()
  return final?.accuracy ?? 0
}

/** On an MLP, top-k at 1 % comes within a point of the dense result with error feedback, but not without it. */
export async function sparse(t: Test): Promise<void> {
  const run = { trainers: 4, batch: 16, samples: 48_000, lr: 0.05, momentum: 0.9, seed: 1 }
  const dense = await accuracy({}, run)
  const fed = await accuracy({ codec: 'top-k:0.01' }, run)
  const unfed = await accuracy({ codec: 'top-k:0.01', 'error-feedback': false }, run)
  t.comment('dense', dense, 'with feedback', fed, 'without', unfed)
  t.ok(fed > dense - 0.01, `with feedback ${fed}, dense ${dense}`)
  t.ok(unfed < dense - 0.03, `without feedback ${unfed}, dense ${dense}`)
}
