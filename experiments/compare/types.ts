import type { OptimizerSpec } from '../../training/spec/index.ts'
import type { Versions } from './versions.ts'

/** The test loss or test accuracy that a run should reach. A script's target follows from the experiment's `score` and from its runs. */
export type Target = { loss: number } | { accuracy: number } | ScoreTarget

/** The value that a script should log under a name. */
export interface ScoreTarget {
  name: string
  score: number
  higherIsBetter: boolean
}

export type Value = string | number | boolean

/** One value for each setting that tuning varies. A name is that of a script's argument, or `strategy-option.NAME`. */
export type Choice = Record<string, Value>

/** A trainer's mean time between failures and mean time until it is replaced, in ms, or a file of events (see `readChurnTrace`). */
export type Churn = { mtbf: number; repair: number } | { trace: string }

/** Replaces settings of the simulated environment. The delay model is `constant` unless it names one. */
export interface Condition {
  delay?: string
  network?: string
  links?: string
  churn?: Churn
}

/** One configuration under comparison: a strategy with its options and a display label. */
export interface Variant {
  label: string
  strategy: string
  options: Record<string, Value>
  /** Whether the trainers divide each step by their speeds, as with `mesh train --balance`. */
  balance?: boolean
  /** Further arguments for the script. */
  args?: string[]
  /** The values that tuning tries, by the names of a {@link Choice}. */
  vary?: Record<string, Value[]>
  /** Overrides the experiment's number of trainers. */
  trainers?: number
  /** Overrides the experiment's batch size. The time per step scales in proportion. */
  batch?: number
  /** Overrides the experiment's samples per run. Weak scaling needs this to give every variant the same number of updates. */
  samples?: number
  lr?: number
  optimizer?: OptimizerSpec
}

/** The learning rate and the other values that tuning selected for a variant. */
export interface TunedRate {
  lr: number
  choice?: Choice
  /** The rate to try next. It is present if `lr` is the lowest or the highest rate tried. */
  beyond?: number
}

/** A comparison with every setting filled in. */
export interface Experiment {
  name: string
  title: string
  /** The question that the experiment answers, which the report shows. */
  question: string
  mode: 'simulated' | 'real'
  /** A file that calls `gradmesh.attach`. It decides the model, the data, the batch, the samples, the learning rate and the optimizer. */
  script?: string
  args?: string[]
  /** The folder that travels with the script, as in `mesh train`. */
  project?: string
  /** Whether all seeds of a script may begin with the same weights. @default false */
  sameWeights?: boolean
  /** The logged value by which a script's runs are compared, and the value to reach. @default its `job.score`, or else its training loss */
  score?: { name?: string; higherIsBetter?: boolean; target?: number }
  model: string
  data: string
  trainers: number
  /** The trainers of each simulated node, which are one worker as with `mesh train --worker node`. @default 1 */
  workerSize?: number
  /** Whether one machine and the synchronous remedies for each condition run too. @default true */
  baselines?: boolean
  /** Samples per step on each trainer. */
  batch: number
  /** Samples per run, over all epochs. */
  samples: number
  strategies: Variant[]
  /** Delay models, in the syntax of `parseDelay`, or names of `conditions`. */
  delays: string[]
  conditions?: Record<string, Condition>
  seeds: number[]
  lr: number
  optimizer: OptimizerSpec
  /** The last share of a simulated run's samples, in which the learning rate falls to zero along a cosine. @default 0 */
  decay?: number
  /** The steps after which each simulated trainer gets a new optimizer, whose first step has the undecayed rate. @default never */
  resetOptimizerEvery?: number
  /** What tuning optimizes and the report leads with: the time to `target`, the final test accuracy or loss, or a script's score. */
  metric: 'time' | 'accuracy' | 'loss' | 'score'
  /** Whether to tune each variant's learning rate first. */
  tune: boolean
  /** The learning rates that tuning starts with. */
  grid: number[]
  /** The seeds of the tuning runs. They must not overlap with `seeds`. */
  tuneSeeds: number[]
  network: string
  /** A file of links that differ from the rest of the network (see `readLinks`). */
  links?: string
  /** The virtual time per step at nominal speed. For a script, 0 asks for a measurement. */
  computeMs: number
  /** The speed at which a trainer's main thread sums arrays, in GB/s. */
  arithmetic?: number
  churn?: Churn
  target: Target
  /** The number of evaluations per run, evenly spaced over its samples. */
  evaluations: number
  /** Test samples per evaluation. @default all */
  testSamples?: number
}

/** The settings of an experiment, as in an experiment file. Only `strategies` is required. */
export interface ExperimentSettings extends Partial<Omit<Experiment, 'strategies' | 'seeds' | 'score'>> {
  score?: string | Experiment['score']
  /** The values that tuning tries for every variant to which they apply. */
  vary?: Variant['vary']
  strategies: (string | (Partial<Variant> & { strategy: string }))[]
  /** A number of seeds, or a list of them. */
  seeds?: number | number[]
}

/** One run: a variant with one delay model, one seed and one learning rate. It is stored in `result.json`. */
export interface RunSpec {
  /** The name of the run's folder. It contains a hash of every setting that affects the result. */
  id: string
  purpose: 'tune' | 'run'
  /** Whether `lr` is the configured or the tuned learning rate. */
  rate: 'given' | 'tuned'
  mode: 'simulated' | 'real'
  label: string
  strategy: string
  options: Variant['options']
  /** The tuned values other than a model's learning rate. `options` and `args` include them. */
  choice?: Choice
  /** If this is set, `model` is a script, and `lr` is 0. */
  args?: string[]
  project?: string
  model: string
  data: string
  trainers: number
  batch: number
  samples: number
  delay: string
  /** The name of the experiment's condition from which `delay`, `network`, `links` and `churn` come. */
  condition?: string
  /** For a baseline that the comparison has added: the condition or delay model to which it belongs. */
  baselineFor?: string
  balance?: boolean
  workerSize?: number
  seed: number
  lr: number
  optimizer: OptimizerSpec
  decay?: number
  resetOptimizerEvery?: number
  network: string
  links?: string
  computeMs: number
  /** The batch size to which the times of a delay trace refer, which is the experiment's. */
  tracedBatch?: number
  arithmetic?: number
  churn?: Churn
  target: Target
  evaluations: number
  testSamples?: number
}

/** One evaluation of a run. */
export interface Point {
  /** The time in ms since the start, which is virtual in a simulated run. */
  time: number
  samples: number
  updates: number
  /** Bytes sent by all trainers. */
  bytes: number
  loss: number
  accuracy: number
  /** For a script: its score. `loss` is then its training loss, and `accuracy` is 0. */
  score?: number
  /** The consensus distance. It is absent in real runs, where no process sees all replicas. */
  consensus?: number
  /** For a simulated script: whether it has logged the value right after a merge, when all replicas were equal. */
  isMerged?: boolean
}

/** A value that a script has logged. */
export type LoggedPoint = Pick<Point, 'time' | 'samples' | 'updates' | 'bytes' | 'isMerged'> & { value: number }

/** The result of a run, as stored in `result.json`. */
export interface RunResult {
  spec: RunSpec
  /** The training time in ms, which is virtual in a simulated run. */
  time: number
  samples: number
  updates: number
  bytes: number
  messages?: number
  loss?: number
  accuracy?: number
  worstAccuracy?: number
  /** For a script: what it has logged, and which of those values it has passed to `job.score`. */
  logged?: Record<string, LoggedPoint[]>
  reportedScore?: Omit<ScoreTarget, 'score'>
  /** The last value of the experiment's score. It is not stored, and for a script neither are `loss`, `points` and `timeToTarget`. */
  score?: number
  diverged: boolean
  /** Whether the run ended before it had trained on all its samples. */
  incomplete: boolean
  /** The time in ms until the target was reached, if it was. */
  timeToTarget?: number
  points: Point[]
  /** A histogram whose entry i counts the reports of staleness i. It is empty if the strategy does not report staleness. */
  staleness: number[]
  /** Fractions of the trainers' time. */
  utilisation?: { compute: number; exchange: number; idle: number }
  churned: number
  warnings?: string[]
  /** The digests of the files that `spec` names. */
  files?: string
  /** The files of its project that a script has read, by their paths in it, and a digest of them. */
  opened?: { paths: string[]; digest: string }
  /** The machine and device type on which a real run was timed. */
  machine?: string
  /** A hash of the simulation's events. Identical runs have the same hash. */
  hash?: string
  /** The wall-clock duration in seconds. */
  wall: number
  versions: Versions
}

/** A run that ended with an error. */
export interface RunFailure {
  spec: RunSpec
  error: string
}

/** The outcomes of several runs. */
export interface Runs {
  results: RunResult[]
  failures: RunFailure[]
}
