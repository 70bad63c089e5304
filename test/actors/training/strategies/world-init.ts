import type { ExchangeStrategy, Group } from '../../../../actors/training/strategies/index.ts'
import type { Rng } from '../../../../common/index.ts'
import type { TestTrainer } from './harness.ts'

/** What a test's trainer does when its strategy says so; both see the real arenas. */
export interface Engine {
  /** Writes the gradients of `step` into arena `gradients`. */
  gradients(trainer: TestTrainer, step: number): void
  /** Applies arena `gradients` to arena `parameters`. @param ranks - whose gradients they are, where not all count */
  apply(trainer: TestTrainer, step: number, scale: number, ranks?: readonly number[]): void
  /** The trainer's state is what all have agreed on. */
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
  /** Floats of the optimizer's state. */
  optimizer?: number
  statistics?: number
  matrices?: Group['matrices']
  /** Gradients come a bucket at a time. @default whole */
  buckets?: number[]
  /** Arenas of double precision, where a test looks for the algorithm's exact behaviour instead of its bits. */
  double?: boolean
  /** What the events of `gradients` say. */
  samples?: (trainer: TestTrainer, step: number) => number
  rate?: number
  /** Ranks that have samples in each step. @default all */
  sharers?: number
  engine: Engine
  /** Mean time of a transfer or message, and of a computation of `trainer`. */
  latency?: number
  /** Mean time of a transfer where it is another. */
  transfer?: number
  computeTime?: (trainer: string) => number
  /** The very time of a computation, where it is not drawn from an exponential distribution. */
  computeDelay?: (trainer: TestTrainer, step: number) => number
  /** Probability that a transfer breaks, and that a message is lost. */
  loss?: number
}
