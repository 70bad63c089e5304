import type { ExchangeStrategy, StrategyOptions } from '../../training/strategies/index.ts'
import type { Accounts } from './accounts.ts'
import type { ChurnSpec } from './churn.ts'
import type { DelayTrace } from './delay-trace.ts'
import type { DelaySpec } from './delays.ts'
import type { Evaluation } from './evaluate.ts'
import type { NetworkSpec } from './network.ts'
import type { Workload } from './workload.ts'

/** The configuration of a simulated run. */
export interface SimulationInit {
  strategy: ExchangeStrategy<any>
  options?: StrategyOptions
  trainers: number
  workload: Workload
  /** Samples per step on each trainer. For a script, which divides its own batch, it only says what `computeMs` refers to. */
  batch: number
  /** The number of samples in the whole run. */
  budget: number
  /**
   * Whether the run stands for part of a longer one. No step is then marked as the last, so the strategy makes no extra exchanges at the
   * end. The budget should end with an averaging round.
   */
  excerpt?: boolean
  /** The virtual time to compute the gradients of `batch` samples at nominal speed. A smaller batch takes proportionally less. */
  computeMs: number
  /** Whether the trainers divide `trainers` × `batch` samples, or a script's step, by their speeds, as with `--balance`. */
  balance?: boolean
  /** Whether an allreduce overlaps the backward pass where a script's does. It needs the workload's `tensors`. */
  overlap?: boolean
  /** The last share of the budget, in which the learning rate falls to zero along a cosine. @default 0 */
  decay?: number
  /** The steps after which a trainer gets a new optimizer. As in the code of Liu et al. 2024, its first step has the undecayed rate. */
  resetOptimizerEvery?: number
  seed: string | number
  delay?: DelaySpec
  /** Required for the `trace` delay model. */
  delayTrace?: DelayTrace
  /** @default networkPresets.ideal */
  network?: NetworkSpec
  churn?: ChurnSpec
  /** The time in ms until the other trainers detect a failure and, if they are synchronous, agree on a new group. @default 1500 */
  detection?: number
  /** The speed at which a trainer's main thread sums arrays, in GB/s. @default Infinity */
  arithmetic?: number
  /** The number of samples between evaluations. There is always one at the end. */
  evaluateEvery?: number
  /** The number of samples between checkpoints, from which joining trainers restart if all others have died. @default one epoch */
  checkpointEvery?: number
  /** The virtual time in ms after which the run is abandoned. @default none */
  maxTime?: number
  onStep?(step: StepMetrics): void
  onEvaluation?(evaluation: Evaluation): void
  /** Receives what a script logs, with the run's progress at that moment, and whether its replicas have just been merged. */
  onLogged?(
    values: Record<string, number>,
    position: { time: number; samples: number; updates: number; bytes: number; isMerged?: boolean }
  ): void
  signal?: AbortSignal
}

/** One applied step of one trainer. */
export interface StepMetrics {
  time: number
  trainer: string
  step: number
  /** The number of samples committed in the whole run. */
  samples: number
  /** The mean loss over the step's samples. It is 0 if only sizes are simulated. */
  loss: number
}

export interface SimulationResult {
  /** Virtual ms until the last sample was committed. */
  time: number
  samples: number
  /** The samples of rounds that their trainers did not live to finish. `samples` leaves them out. */
  lostSamples: number
  /** The updates that one model has had: the steps of an average replica, or the updates of a parameter server. */
  updates: number
  payload: number
  wire: number
  messages: number
  /** The number of timeline events. */
  events: number
  /** A hash of the events. Identical runs have the same hash. */
  hash: string
  /** Whether the loss became NaN or exploded. */
  diverged: boolean
  /** Whether the run ended before its last sample, for example because `maxTime` passed or churn stopped all progress. */
  incomplete: boolean
  /** Whether the run ended because its live trainers would have waited for each other forever. */
  deadlocked: boolean
  trainers: { name: string; slot: number; steps: number; accounts: Accounts }[]
  final?: Evaluation
  /** The number of failures, departures and joins. */
  churned: number
}
