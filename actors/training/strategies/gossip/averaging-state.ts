import type { Range, StrategyEffect, StrategyOptions } from '../strategy.ts'

/** Defines a neighbour-averaging strategy: its options, its partners in each round, and what it does with the mean. */
export interface AveragingVariant<O> {
  name: string
  /** The option names other than `patience` and `slots`. */
  known: readonly string[]
  options(options: StrategyOptions): O
  /** Whether the exchange runs while the gradients are computed and ends before they are applied. Otherwise it follows the local steps. */
  overlap: boolean
  /** The number of local steps per round. */
  h(options: O): number
  /** A trainer that is this many rounds behind a peer that is waiting for it skips to that peer's round. */
  lead: number
  /** The number of model-sized arrays in arena `state`. */
  kept: number
  /** The partners of `self` in `round`, with their weights. `self` gets the remainder of 1. `names` is sorted and includes `self`. */
  weights(options: O, names: readonly string[], self: string, round: number, key: string): Map<string, number>
  /** Initializes arena `state` before the first step. */
  begin?(size: number): StrategyEffect[]
  /**
   * Uses the weighted mean, which by default replaces the parameters. The last `statistics` of the `size` floats are running statistics.
   */
  update?(options: O, mean: Range, size: number, statistics: number): StrategyEffect[]
}

/** One trainer in an exchange. */
export interface ExchangeMember {
  name: string
  weight: number
  /** `named`: a receive is posted in `slot`. `landed`: its copy is there. `done`: its copy has been added or will not arrive. */
  at: 'waiting' | 'named' | 'landed' | 'done'
  slot: number
}

/** The exchange of parameter copies in one averaging round. */
export interface Exchange {
  round: number
  /** All members, including this trainer, sorted by name. Their copies are added in this order. */
  members: ExchangeMember[]
  /** The peers that are still reading this trainer's copy. */
  sending: Set<string>
  free: number[]
  /** The total weight of the members whose copy did not arrive. */
  missingWeight: number
  /** The current delay between reminders, in ms. */
  reminderDelayMs: number
  /** The latest round that an absent member has reported. */
  ahead: number
  /** The members that have confirmed this round since the last timeout. Their copies are waited for, however slow. */
  here: Set<string>
}

export interface AveragingState<O = unknown> {
  options: O
  variant: AveragingVariant<O>
  patience: number
  slots: number
  self: string
  job: string
  size: number
  statistics: number
  generation: number
  phase: 'new' | 'joining' | 'training' | 'left' | 'frozen'
  /** The number of local steps applied. */
  step: number
  /** The number of the current or next round. */
  round: number
  /** The other live trainers, sorted, and the trainers that are known to participate. */
  neighbours: string[]
  participants: Set<string>
  exchange?: Exchange
  /** The result of the last `compute`, while it waits for an exchange to finish. */
  ready?: 'gradients' | 'idle'
  /** Whether training is over, so that no new round starts. */
  over: boolean
  /** A pending copy of the parameters, either to a joining trainer or to this one while it joins. */
  donation?: { id: string; peer: string }
  attempts: number
}
