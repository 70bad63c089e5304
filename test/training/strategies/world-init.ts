import type { Rng } from '../../../common/index.ts'
import type { ExchangeStrategy, Group } from '../../../training/strategies/index.ts'
import type { TestTrainer } from './harness.ts'

/** The actions of a simulated trainer, which its strategy triggers. Both see the real arenas. */
export interface Engine {
  /** Writes the gradients of `step` into arena `gradients`. */
  gradients(trainer: TestTrainer, step: number): void
  /** Applies arena `gradients` to arena `parameters`. @param ranks - the contributing ranks, if not all count */
  apply(trainer: TestTrainer, step: number, scale: number, ranks?: readonly number[]): void
  /** Called when all ranks have agreed on the trainer's state. */
  commit?(trainer: TestTrainer, step: number): void
}

export interface WorldInit {
  strategy: ExchangeStrategy<any>
  options?: Record<string, unknown>
  rng: Rng
  size: number
  tail?: number
  /** The node of a trainer. */
  nodeOf?: (trainer: string) => string
  /** The number of floats in the optimizer's state. */
  optimizer?: number
  statistics?: number
  matrices?: Group['matrices']
  tensors?: Group['tensors']
  /** Whether a strategy with rounds is asked to sum the sample counts. */
  counts?: boolean
  /** The buckets in which gradients arrive. By default they arrive all at once. */
  buckets?: number[]
  /** Uses float64 arenas, for tests of an algorithm's exact behaviour instead of its rounding. */
  double?: boolean
  /** The values that `gradients` events report. */
  samples?: (trainer: TestTrainer, step: number) => number
  rate?: number
  /** Ranks that have samples in each step. @default all */
  sharers?: number
  engine: Engine
  /** The mean duration of a transfer or message, and of a computation on `trainer`. */
  latency?: number
  /** The mean duration of a transfer, if it differs from that of a message. */
  transfer?: number
  computeTime?: (trainer: string) => number
  /** The exact duration of a computation, instead of one from an exponential distribution. */
  computeDelay?: (trainer: TestTrainer, step: number) => number
  /** Probability that a transfer breaks, and that a message is lost. */
  loss?: number
}
