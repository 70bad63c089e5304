import type { StrategyEffect } from '../../exchange/strategy.ts'
import type { ShardMessage } from './shard-messages.ts'

/** What the push of one shard says about itself. See {@link ShardMessage}. */
export type Push = Pick<ShardMessage, 'shard' | 'clock' | 'value'>

/** What a pacer knows of its trainer. */
export interface PacedTrainer {
  readonly self: string
  readonly participants: ReadonlySet<string>
  /** The clock of the last fetched copy of each shard. */
  readonly clocks: readonly number[]
}

/** Decides when a trainer exchanges which shards, for a strategy in which that does not follow from the trainer's step alone. */
export interface Pacer {
  /** Whether the trainer continues to compute during an exchange. */
  readonly overlaps: boolean
  /** Reports a local step. */
  stepped(samples: number): void
  /** Handles a peer's message `call`. */
  called(message: ShardMessage): void
  /** Returns the pushes of the exchange that begins now, if any. It is called only while no exchange is pending. */
  due(state: PacedTrainer, effects: StrategyEffect[]): Push[]
  /** Returns the pushes that deliver all remaining steps, when the trainer stops. */
  remaining(state: PacedTrainer): Push[]
}
