import type { OptimizerSpec } from '../../actors/training/service-types.ts'
import type { Versions } from './versions.ts'

/** How a value is told from 'no limit': the loss or the accuracy on the test split that a run should reach. */
export type Target = { loss: number } | { accuracy: number }

/** Mean ms between the failures of a trainer, and until a fresh one comes; or the file that lists both: see `readChurnTrace`. */
export type Churn = { mtbf: number; repair: number } | { trace: string }

/** One of the things compared: a strategy with its options, under a name for people. */
export interface Contestant {
  label: string
  strategy: string
  options: Record<string, string | number | boolean>
  /** Instead of the experiment's. */
  trainers?: number
  /** Instead of the experiment's; a step then takes its share of the time. */
  batch?: number
  lr?: number
  optimizer?: OptimizerSpec
}

/** A whole comparison, every setting spelled out. */
export interface Experiment {
  name: string
  title: string
  /** What is asked, for the report. */
  question: string
  mode: 'simulated' | 'real'
  model: string
  data: string
  trainers: number
  /** Samples a step of each trainer. */
  batch: number
  /** Samples of a run, over all epochs. */
  samples: number
  strategies: Contestant[]
  /** As `parseDelay` reads them. */
  delays: string[]
  seeds: number[]
  lr: number
  optimizer: OptimizerSpec
  /** Whether rates of the grid are tried with each strategy first. */
  tune: boolean
  /** Those rates. */
  grid: number[]
  /** Seeds of the tuning runs, which no reported run has. */
  tuneSeeds: number[]
  network: string
  /** File of the links that are other than the network's: see `readLinks`. */
  links?: string
  /** Virtual ms of a step at the nominal speed. */
  computeMs: number
  /** GB/s that a trainer's main thread adds up. */
  arithmetic?: number
  churn?: Churn
  target: Target
  /** Evaluations of a run, evenly over its samples. */
  evaluations: number
  /** Test samples of an evaluation; all without it. */
  testSamples?: number
}

/** One run: a contestant under one delay model with one seed and one rate. */
export interface RunSpec {
  /** Names the run's folder; says all that the run depends on, through a hash. */
  id: string
  purpose: 'tune' | 'run'
  /** Whether the rate is the experiment's or the tuned one. */
  rate: 'given' | 'tuned'
  mode: 'simulated' | 'real'
  label: string
  strategy: string
  options: Contestant['options']
  model: string
  data: string
  trainers: number
  batch: number
  samples: number
  delay: string
  seed: number
  lr: number
  optimizer: OptimizerSpec
  network: string
  links?: string
  computeMs: number
  /** Samples of the steps that a delay trace has the times of: the experiment's batch. */
  tracedBatch?: number
  arithmetic?: number
  churn?: Churn
  target: Target
  evaluations: number
  testSamples?: number
}

/** The model of a run at one moment. */
export interface Point {
  /** ms: virtual in a simulated run. */
  time: number
  samples: number
  updates: number
  /** Bytes sent by all trainers. */
  bytes: number
  loss: number
  accuracy: number
  /** Absent in real runs, where nobody sees all replicas. */
  consensus?: number
}

/** What a run came to. */
export interface RunResult {
  spec: RunSpec
  /** ms that training took, virtual in a simulated run. */
  time: number
  samples: number
  updates: number
  bytes: number
  messages?: number
  loss?: number
  accuracy?: number
  worstAccuracy?: number
  diverged: boolean
  /** Ended before its samples did. */
  incomplete: boolean
  /** ms until the target was reached; absent when it was not. */
  timeToTarget?: number
  points: Point[]
  /** How often each staleness was reported, from 0 on; empty where the strategy reports none. */
  staleness: number[]
  /** Shares of the trainers' time. */
  utilisation?: { compute: number; exchange: number; idle: number }
  churned: number
  /** Digest of the files that its spec names. */
  files?: string
  /** What a real run was timed on, what its trainers trained on included. */
  machine?: string
  /** Of the simulation's events; equal for equal runs. */
  hash?: string
  /** Seconds this machine took. */
  wall: number
  versions: Versions
}

/** A run that ended with an error. */
export interface RunFailure {
  spec: RunSpec
  error: string
}

/** How several runs ended. */
export interface Runs {
  results: RunResult[]
  failures: RunFailure[]
}
