import { openDataset } from '../../datasets/index.ts'
import { environmentOf, reportedRuns } from './runs.ts'
import { subjectOf } from './subject.ts'
import type { Experiment, RunResult, RunSpec } from './types.ts'

/** The size of the real runs against which a simulated comparison is validated. */
const TRAINERS = 2
const EPOCHS = 2
/** A real run and the simulation's prediction for it. */
export interface ValidationRow {
  label: string
  delay: string
  realMs: number
  predictedMs: number
  /** Whether the simulation was calibrated on this run, in which case its time is not a prediction. */
  calibration: boolean
  accuracy: { real?: number; predicted?: number }
}

/**
 * Returns a small version of an experiment for real processes: the first and the last variant, the first seed and two trainers. It uses
 * the `constant` delay model, which calibrates the simulation, and the experiment's `straggler` models.
 */
export async function realPart(experiment: Experiment, signal: AbortSignal): Promise<Experiment> {
  // A script decides its own length.
  const samples = subjectOf(experiment).readsData
    ? EPOCHS * (await openDataset(experiment.data, { signal })).train.count
    : experiment.samples
  const { churn: _, arithmetic: __, links: ___, conditions: ____, ...rest } = experiment
  const delays = experiment.delays.map(name => environmentOf(experiment, name).delay)
  const ends = [experiment.strategies[0]!, experiment.strategies.at(-1)!]
  return {
    ...rest,
    mode: 'real',
    workerSize: undefined,
    decay: undefined,
    resetOptimizerEvery: undefined,
    delays: ['constant', ...new Set(delays.filter(delay => /^straggler\b/.test(delay)))],
    strategies: [...new Set(ends)].map(variant => ({ ...variant, trainers: TRAINERS, samples })),
    seeds: experiment.seeds.slice(0, 1),
    samples,
    // Evaluate rarely, because real trainers wait for an evaluation and simulated ones do not.
    evaluations: EPOCHS,
    tune: false
  }
}

/**
 * Returns the simulated counterparts of the real runs. Each variant gets the step time of its real run without a straggler. The network is
 * ideal, because on one machine the exchange is CPU work, which a straggler does as slowly as it computes gradients.
 */
export function simulatedPart(real: Experiment, results: readonly RunResult[]): RunSpec[] {
  return real.strategies.flatMap(variant => {
    const baseline = results.find(r => r.spec.label === variant.label && r.spec.delay === 'constant')
    if (baseline === undefined || baseline.diverged) return []
    const { trainers, samples } = baseline.spec
    const alone: Experiment = {
      ...real,
      mode: 'simulated',
      strategies: [variant],
      network: 'ideal',
      computeMs: Number(((baseline.time * trainers * real.batch) / samples).toPrecision(6))
    }
    return reportedRuns(alone, new Map())
  })
}

/** Pairs each real run with its simulation. */
export function validationRows(real: readonly RunResult[], simulated: readonly RunResult[]): ValidationRow[] {
  return real.flatMap(r => {
    const simulation = simulated.find(s => s.spec.label === r.spec.label && s.spec.delay === r.spec.delay)
    // A run that diverged ended early, so its time is meaningless.
    if (simulation === undefined || r.diverged) return []
    const accuracy = {
      ...(r.accuracy === undefined ? {} : { real: r.accuracy }),
      ...(simulation.accuracy === undefined ? {} : { predicted: simulation.accuracy })
    }
    const { label, delay } = r.spec
    return [{ label, delay, realMs: r.time, predictedMs: simulation.time, calibration: delay === 'constant', accuracy }]
  })
}

/** The introduction to the report's validation table. */
export const validationText = `The first and the last strategy also ran in real processes on one machine, with ${TRAINERS} trainers, one seed, and ${EPOCHS} epochs unless a script decides that. The straggler is a process that is paused periodically. Each real run is shown next to its simulation, which is calibrated with a single measurement: the time per step, including the exchange, of the real run without a straggler. From that it predicts the time of the run with a straggler. The simulation does not model contention between trainers that share a machine's cores.`
