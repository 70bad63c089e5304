import { openDataset } from '../../datasets/index.ts'
import { reportedRuns } from './runs.ts'
import type { Experiment, RunResult, RunSpec } from './types.ts'

/** Trainers of the real runs that a simulated comparison is checked against, and passes over the data. */
const TRAINERS = 2
const EPOCHS = 2
/** A real run, and what the simulation says of the same. */
export interface BesideRow {
  label: string
  delay: string
  /** ms. */
  real: number
  /** ms. */
  predicted: number
  /** The simulation was told how long this very run took. */
  told: boolean
  accuracy: { real?: number; predicted?: number }
}

/**
 * The experiment in small on processes of this machine: the first and the last strategy, the first seed, two trainers; always with equally fast
 * trainers, which is what the simulation is told of them, and with the experiment's stragglers.
 */
export async function realPart(experiment: Experiment, signal: AbortSignal): Promise<Experiment> {
  const { count } = (await openDataset(experiment.data, { signal })).train
  const { churn: _, arithmetic: __, links: ___, ...rest } = experiment
  const ends = [experiment.strategies[0]!, experiment.strategies.at(-1)!]
  return {
    ...rest,
    mode: 'real',
    delays: ['constant', ...experiment.delays.filter(delay => /^straggler\b/.test(delay))],
    strategies: [...new Set(ends)].map(contestant => ({ ...contestant, trainers: TRAINERS })),
    seeds: experiment.seeds.slice(0, 1),
    samples: count * EPOCHS,
    // the simulation takes no time for them, and trainers wait while one scores
    evaluations: EPOCHS,
    tune: false
  }
}

/**
 * The same runs simulated, each strategy with the time that a step took in its real run without a straggler. What a process does for the exchange is
 * work like the gradients, and a straggler is as slow at it, so the network is given nothing to do.
 */
export function simulatedPart(real: Experiment, results: readonly RunResult[]): RunSpec[] {
  return real.strategies.flatMap(contestant => {
    const calm = results.find(r => r.spec.label === contestant.label && r.spec.delay === 'constant')
    if (calm === undefined || calm.diverged) return []
    const { trainers, samples } = calm.spec
    const alone: Experiment = {
      ...real,
      mode: 'simulated',
      strategies: [contestant],
      network: 'ideal',
      computeMs: Number(((calm.time * trainers * real.batch) / samples).toPrecision(6))
    }
    return reportedRuns(alone, new Map())
  })
}

/** Real and simulated runs side by side. */
export function besides(real: readonly RunResult[], simulated: readonly RunResult[]): BesideRow[] {
  return real.flatMap(r => {
    const twin = simulated.find(s => s.spec.label === r.spec.label && s.spec.delay === r.spec.delay)
    // A run that diverged ended early, so its time says nothing.
    if (twin === undefined || r.diverged) return []
    const accuracy = {
      ...(r.accuracy === undefined ? {} : { real: r.accuracy }),
      ...(twin.accuracy === undefined ? {} : { predicted: twin.accuracy })
    }
    return [{ label: r.spec.label, delay: r.spec.delay, real: r.time, predicted: twin.time, told: r.spec.delay === 'constant', accuracy }]
  })
}

/** What the section says above its table. */
export const besideText = `The first and the last strategy also ran in real processes on one machine: ${TRAINERS} trainers, ${EPOCHS} passes over the data, one seed; the straggler is a process that is stopped and continued in turns. Beside each stands the simulation of the same run, which is told one figure: how long a step took in the real run without a straggler, exchange and all. What one makes of that for the run with a straggler is the prediction. Trainers that share a machine's cores are not independent, which the simulation does not know.`
