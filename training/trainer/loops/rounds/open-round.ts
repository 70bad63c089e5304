import type { GroupMember, GroupRecord, Progress } from '../../../../jobs/records.ts'
import type { StrategyEvent } from '../../../exchange/strategy.ts'
import { BatchSlices, type BatchSlicesInit } from '../batch-slices.ts'

export type GradientsEvent = Extract<StrategyEvent, { type: 'gradients' }>

/** One rank's local steps since the last commit. The round keeps the assignment of samples with which it began, also in later generations. */
export class OpenRound {
  /** The generation in which the round began. */
  readonly origin: GroupRecord
  /** For each step that has been applied: the progress before it, and what the strategy was told. */
  readonly steps: { before: Progress; event: GradientsEvent }[] = []
  readonly #assignment: BatchSlicesInit

  constructor(origin: GroupRecord, assignment: BatchSlicesInit) {
    this.origin = origin
    this.#assignment = assignment
  }

  /** Returns the slices of one of the `members` that are left of those that began the round. */
  slicesOf(trainer: string, members: readonly GroupMember[]): BatchSlices {
    return new BatchSlices({ ...this.#assignment, rank: this.rankOf(trainer), present: members.map(member => this.rankOf(member.trainer)) })
  }

  /** Returns −1 for a trainer that has joined since the round began. */
  rankOf(trainer: string): number {
    return this.origin.members.findIndex(member => member.trainer === trainer)
  }

  /** Returns how many samples of each step belong to these members. */
  assignedTo(members: readonly GroupMember[]): number[] {
    const slices = members.map(({ trainer }) => this.slicesOf(trainer, members))
    return this.steps.map(({ before }) => slices.map(own => own.next(before)).reduce((sum, { start, end }) => sum + end - start, 0))
  }
}
