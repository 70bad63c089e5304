import { createHash } from 'node:crypto'
import { parseDelay } from '../simulator/index.ts'
import type { TunedRate } from './tuning.ts'
import type { Contestant, Experiment, RunSpec } from './types.ts'

/**
 * The runs that are reported: contestants × delays × seeds, all of a seed with the same initialisation and sample order.
 *
 * @param tuned - rates by contestant; then there are also the runs with the given rate where that is another
 */
export function reportedRuns(experiment: Experiment, tuned: ReadonlyMap<string, TunedRate>): RunSpec[] {
  const runs: RunSpec[] = []
  for (const delay of experiment.delays) {
    for (const seed of experiment.seeds) {
      for (const contestant of experiment.strategies) {
        const given = contestant.lr ?? experiment.lr
        const lr = tuned.get(contestant.label)?.lr
        runs.push(runOf(experiment, contestant, { purpose: 'run', rate: 'given', delay, seed, lr: given }))
        if (lr !== undefined) runs.push(runOf(experiment, contestant, { purpose: 'run', rate: 'tuned', delay, seed, lr }))
      }
    }
  }
  return runs
}

/** One run, with an id that says all it depends on. */
export function runOf(
  experiment: Experiment,
  contestant: Contestant,
  { purpose, rate, delay, seed, lr }: Pick<RunSpec, 'purpose' | 'rate' | 'delay' | 'seed' | 'lr'>
): RunSpec {
  const { mode, model, data, samples, network, links, arithmetic, churn, target, evaluations, testSamples } = experiment
  const { label, strategy, options, batch = experiment.batch } = contestant
  const computeMs = Number(((experiment.computeMs * batch) / experiment.batch).toPrecision(6))
  const parts = {
    mode,
    strategy,
    options,
    model,
    data,
    trainers: contestant.trainers ?? experiment.trainers,
    batch,
    samples,
    delay,
    seed,
    lr,
    optimizer: contestant.optimizer ?? experiment.optimizer,
    network,
    ...(links === undefined ? {} : { links }),
    computeMs,
    ...(parseDelay(delay).model === 'trace' ? { tracedBatch: experiment.batch } : {}),
    ...(arithmetic === undefined ? {} : { arithmetic }),
    ...(churn === undefined ? {} : { churn }),
    target,
    evaluations,
    ...(testSamples === undefined ? {} : { testSamples })
  }
  const digest = createHash('sha256').update(JSON.stringify(parts)).digest('hex').slice(0, 10)
  const id = [label, delay, `lr${lr}`, `seed${seed}`, digest].map(part => part.replace(/[^\w.-]+/g, '-').slice(0, 40)).join('_')
  return { id, purpose, rate, label, ...parts }
}
