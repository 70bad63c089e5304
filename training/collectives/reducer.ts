import type { Coding } from '../compression/coding.ts'
import type { Arena, Group, Range, StrategyEffect } from '../exchange/strategy.ts'

/**
 * Combines one array per rank into a result that is bitwise identical on all ranks, once per round. All synchronous strategies use it,
 * whether the result is a plain sum or goes through a codec or a robust aggregation rule. reduction.ts chooses the implementation.
 */
export interface Reducer {
  round(): number
  /** Whether this rank has contributed to the current round. */
  ready(): boolean
  /** Whether the array holds the result. */
  hasResult(): boolean
  /** Whether the array holds the result and all sends are acknowledged, so that it may be overwritten. */
  over(): boolean
  /** Reports that the array holds this rank's contribution: a sum over `samples` samples, or zeros if there are none. */
  contribute(effects: StrategyEffect[], samples: number): void
  /** Reports that the contribution is present from offset `from` on. It is absent if the reducer needs the whole array at once. */
  contributeFrom?(from: number, effects: StrategyEffect[]): void
  /** @returns whether the transfer belongs to this reducer */
  landed(id: string, effects: StrategyEffect[]): boolean
  sent(id: string, effects: StrategyEffect[]): boolean
  /** Starts the next round. Call it only when {@link over} is true. */
  next(): void
}

/** The round to which this rank has contributed without having its result yet, or 0. Other ranks may already have that result. */
export const interruptedRound = (sum: Reducer): number => (sum.ready() && !sum.hasResult() ? sum.round() : 0)

/** Returns `length` floats of a range, starting `offset` floats into it. */
export const part = (range: Range, offset: number, length: number): Range => ({ ...range, offset: range.offset + offset, length })

/** The strategy options that select and configure a reducer. */
export interface ReductionOptions {
  algorithm: string
  /** The number of floats per transfer, if the job sets it. */
  segment: number | undefined
  /** The compression settings, if updates are encoded. */
  coding: Coding | undefined
  /** The robust aggregation rule that replaces the mean. */
  rule: string | undefined
  /** The coefficient β of the momentum that each rank keeps of its own updates. */
  momentum: number
  /** The rank of the PowerSGD factors, or 0 without PowerSGD, and whether it uses error feedback. */
  power: number
  powerFeedback: boolean
}

/** Describes the array to reduce. Codecs and rules see floats [0, size) of the arena; the `tail` floats after them are not compressed. */
export interface ReducerLayout extends Pick<Group, 'matrices'> {
  arena: Arena
  size: number
  tail: number
  /** The offset of the reducer's space in arena `outgoing`. `reducerSizes` says how much it needs. */
  outgoing: number
}

export interface ReducerInit extends ReducerLayout {
  /** The prefix of every transfer id. */
  key: string
  trainers: string[]
  rank: number
  /** The index in the tail of the sample count that weights a rank's update. */
  samples: number
  /** The number of floats at the end of the tail that count samples. They are summed even under a robust rule. @default 0 */
  counts?: number
  /** The offset of the reducer's space in arena `state`. */
  state: number
  /** The previous generation's {@link interruptedRound}. If this generation starts after that round, its private state takes effect. */
  interruptedRound: number
}

/** Creates the reducer for a plain sum, which asks the executor for the allreduce that the strategy has declared as `id`. */
export function sumReducer(id: string, first: number): Reducer {
  let round = first
  let phase: 'none' | 'summing' | 'summed' | 'released' = 'none'
  const enter = (next: typeof phase, of: string) => {
    if (of === id) phase = next
    return of === id
  }
  return {
    round: () => round,
    ready: () => phase !== 'none',
    hasResult: () => phase === 'summed' || phase === 'released',
    over: () => phase === 'released',
    contribute(effects) {
      phase = 'summing'
      effects.push({ type: 'allreduce', id, from: 0 })
    },
    contributeFrom: (from, effects) => effects.push({ type: 'allreduce', id, from }),
    landed: of => enter('summed', of),
    sent: of => enter('released', of),
    next() {
      round++
      phase = 'none'
    }
  }
}
