import { experimentOf } from '../../../experiments/compare/experiment.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import type { Study } from '../../../experiments/compare/study.ts'
import { type Cell, summarise } from '../../../experiments/compare/summary.ts'
import { timeToTarget } from '../../../experiments/compare/target.ts'
import type { Experiment, RunResult, RunSpec } from '../../../experiments/compare/types.ts'
import type { Versions } from '../../../experiments/compare/versions.ts'

export const versions: Versions = { gradmesh: '0', code: 'c', onnxruntime: '1', node: '0' }

export function experiment(settings: Record<string, unknown> = {}): Experiment {
  return experimentOf(
    { strategies: ['allreduce', 'gossip'], baselines: false, seeds: 3, tuneSeeds: [1001], target: { loss: 1 }, ...settings },
    'a test'
  )
}

/** Creates a result whose evaluations are 100 ms apart. */
export function result({ losses, accuracy = 0.9, spec }: { losses: number[]; accuracy?: number; spec?: RunSpec }): RunResult {
  const of = spec ?? reportedRuns(experiment(), new Map())[0]!
  const points = losses.map((loss, i) => ({
    time: 100 * (i + 1),
    samples: 10 * (i + 1),
    updates: i + 1,
    bytes: 1000 * (i + 1),
    loss,
    accuracy,
    consensus: 0.1
  }))
  const reached = timeToTarget(points, of.target)
  return {
    spec: of,
    time: 100 * losses.length,
    samples: 10 * losses.length,
    updates: losses.length,
    bytes: 1000 * losses.length,
    loss: losses.at(-1)!,
    accuracy,
    worstAccuracy: accuracy,
    diverged: false,
    incomplete: false,
    ...(reached === undefined ? {} : { timeToTarget: reached }),
    points,
    staleness: [3, 1],
    utilisation: { compute: 0.5, exchange: 0.3, idle: 0.2 },
    churned: 0,
    wall: 1,
    versions
  }
}

/** A study of ten classes in which no run failed. */
export function study(of: Experiment, results: RunResult[], more: Partial<Study> = {}): Study {
  const runs = { tuning: { results: [], failures: [] }, reported: { results, failures: [] } }
  return { experiment: of, ...runs, chance: 0.1, commands: [], notes: [], assumptions: [], versions, machine: 'here', ...more }
}

/** A cell with a run for each row of losses. */
export function cell({ losses }: { losses: number[][] }): Cell {
  const e = experiment({ seeds: losses.length })
  const specs = reportedRuns(e, new Map()).filter(spec => spec.strategy === 'allreduce')
  return summarise(
    e,
    losses.map((row, i) => result({ losses: row, spec: specs[i]! })),
    []
  )[0]!
}

/** Lets the seeds differ by less than the report shows, because it tests no difference between values that every seed repeats. */
export function withSpread(run: RunResult): RunResult {
  const factor = 1 + run.spec.seed / 2 ** 17
  return { ...run, accuracy: run.accuracy! * factor, timeToTarget: run.timeToTarget && run.timeToTarget * factor }
}
