import type { Test } from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import { realWorkload, rememberSamples, simulate } from '../../../experiments/simulator/index.ts'
import { checkSpec } from '../../../training/job/records.ts'
import { withShortJobDefaults } from '../../../training/job/short-jobs.ts'
import { WEAK_DEFAULTS } from '../../../training/job/weak-defaults.ts'
import { strategies, strategyNamed } from '../../../training/strategies/index.ts'

const [STEPS, TRAINERS, BATCH] = [600, 4, 8]
const JOB = {
  model: 'gpt-nano?blocks=1&heads=1',
  data: `fables?train=${STEPS * TRAINERS * BATCH}&test=500&length=16`,
  optimizer: { name: 'adamw', beta2: 0.95, clipNorm: 1 },
  schedule: { policy: 'fixed' },
  lr: 0.02,
  batch: BATCH,
  epochs: 1,
  seed: 1
} as const
/** Rounding differs between CPUs, and changes a run as another seed does. A loss this close to the limit may lie on either side of it. */
const NOISE = 0.1

/** Holds each strategy, with the options that a job gives it, to the loss that allreduce reaches with a schedule of half the steps. */
export async function defaults(t: Test): Promise<void> {
  const dataset = rememberSamples(await openDataset(JOB.data))
  async function lossOf(strategy: string, strategyOptions = {}, steps = STEPS): Promise<number> {
    const job = checkSpec({ ...JOB, strategy, strategyOptions })
    const options = withShortJobDefaults(job, dataset.train.count, TRAINERS * BATCH).spec.strategyOptions
    const workload = await realWorkload({ ...JOB, dataset })
    const run = { trainers: TRAINERS, batch: BATCH, budget: steps * TRAINERS * BATCH, decay: 0.4, computeMs: 100, seed: 1 }
    const { final, diverged } = await simulate({ strategy: strategyNamed(strategy), options, workload, ...run })
    await workload.close()
    return diverged ? Number.POSITIVE_INFINITY : final!.loss
  }

  const limit = await lossOf('allreduce', {}, STEPS / 2)
  t.comment(`allreduce reaches ${limit.toFixed(3)} in half of the steps`)
  const [clearlyBelow, clearlyAbove] = [(1 - NOISE) * limit, (1 + NOISE) * limit]
  t.ok((await lossOf('diloco', { h: 500, 'outer-lr': 1, 'outer-momentum': 0 })) > clearlyAbove, 'two rounds of diloco would fail')
  for (const name of strategies.keys()) {
    const loss = await lossOf(name)
    if (WEAK_DEFAULTS.has(name)) t.ok(loss > clearlyBelow, `${name} deserves its warning, with a loss of ${loss.toFixed(3)}`)
    else t.ok(loss < (name === 'allreduce' ? clearlyBelow : clearlyAbove), `${name} needs no warning, with a loss of ${loss.toFixed(3)}`)
  }
}
