// What differs between the comparisons of a model and those of a script.

/** The value of each setting that neither the file nor a flag specifies. */
export const experimentDefaults = {
  name: 'comparison',
  title: '',
  question: '',
  mode: 'simulated',
  model: 'mlp?hidden=64',
  data: 'digits?train=4000&test=1000',
  trainers: 8,
  batch: 16,
  samples: 12_000,
  delays: ['constant'],
  seeds: 5,
  lr: 0.02,
  optimizer: { name: 'sgd', momentum: 0.9 },
  metric: 'time',
  tune: false,
  grid: [0.005, 0.01, 0.02, 0.05, 0.1],
  // A single seed could select a learning rate that does poorly on other seeds.
  tuneSeeds: [1001, 1002, 1003],
  network: '10gbe',
  computeMs: 10,
  target: { accuracy: 0.8 },
  evaluations: 30
} as const

/** A script decides these itself. Its experiment has these values, which a profile of the script completes. */
const decidedByScript = {
  model: '',
  data: '',
  batch: 1,
  samples: 1,
  lr: 0,
  optimizer: experimentDefaults.optimizer,
  grid: [],
  target: experimentDefaults.target,
  decay: undefined,
  resetOptimizerEvery: undefined,
  testSamples: undefined
}

export const scriptKeys = ['script', 'args', 'project', 'score', 'sameWeights']

export interface Subject {
  /** The defaults that replace those of {@link experimentDefaults}. */
  defaults: object
  /** The settings that the subject decides itself, with the values that stand for them. */
  decided: object
  /** The settings that only the other subject has. */
  refused: string[]
  /** The metrics by which its runs can be ranked. */
  metrics: string[]
  /** Whether the runs read the experiment's `data`. Tuning then holds out some of its samples. */
  readsData: boolean
  /** Whether the experiment sets the learning rate. Tuning then always tries the `grid`, and the report also shows the untuned rate. */
  takesRate: boolean
  /** Whether the runs are compared by a value that they log, instead of a test loss or accuracy. */
  logsScore: boolean
  /** Whether the runs need PyTorch instead of ONNX Runtime. */
  needsPytorch: boolean
}

const MODEL: Subject = {
  defaults: {},
  decided: {},
  refused: scriptKeys,
  metrics: ['time', 'accuracy', 'loss'],
  readsData: true,
  takesRate: true,
  logsScore: false,
  needsPytorch: false
}

const SCRIPT: Subject = {
  // A script's runs take long, and need a process for each trainer.
  defaults: { ...decidedByScript, trainers: 4, seeds: 3, metric: 'score', tuneSeeds: [1001], computeMs: 0 },
  decided: decidedByScript,
  refused: [],
  metrics: ['score', 'time'],
  readsData: false,
  takesRate: false,
  logsScore: true,
  needsPytorch: true
}

export const subjectOf = ({ script }: { script?: unknown }): Subject => (script === undefined ? MODEL : SCRIPT)
