import type { CancelTimer, Env, SetTimer } from '../../../common/index.ts'
import type { LaneSlice, SumSlice } from '../../../native/index.ts'
import type { Matrix } from '../compression/matrices.ts'

/**
 * The flat float32 arenas a strategy may name. Drivers own them; a core only ever says ranges.
 *
 * - `gradients`: the local step's gradients, `size` floats, then the tail (loss sum, denominator, correct, samples), `tail` floats
 * - `parameters`: the live parameters, `size` floats
 * - `optimizer`: the local optimizer's state, `optimizer` floats
 * - `outgoing`, `landing`: scratch of the strategy's own sizes: what peers read, what peers write
 * - `state`: floats the strategy keeps across steps and that a checkpoint must hold (an anchor, an outer momentum)
 */
export type Arena = 'gradients' | 'parameters' | 'optimizer' | 'outgoing' | 'landing' | 'state'

/** Part of an arena, in floats. */
export interface Range {
  arena: Arena
  offset: number
  length: number
}

/** A trainer of a group. Its name is used once: a process that was restarted comes back under another. */
export interface Member {
  trainer: string
  /** The node that hosts it; trainers of one node are near one another. */
  node?: string
}

/** Who trains together, from one agreement to the next (design.md rule 3). */
export interface Group {
  job: string
  generation: number
  /** This trainer's own name. */
  self: string
  /**
   * Sorted by trainer. Synchronous: exactly the ranks. Asynchronous: the founders, who share the weight evenly; a trainer that is
   * not among them joins, and takes its parameters from a neighbour before its first step.
   */
  members: Member[]
  /** Index of `self` in `members`, −1 for a joiner. */
  rank: number
  /** Floats of the parameters. */
  size: number
  /** Floats behind the gradients (loss sum, denominator, correct, samples) that are summed with them. */
  tail: number
  /** Floats of the local optimizer's state. */
  optimizer: number
  /**
   * Floats at the end of `size` that are running statistics, not weights. In arena `gradients` their place holds what the step changes in
   * them, times the tail's denominator: `apply` adds the mean, whatever the rate. They are averaged like weights; a rule that does more with
   * gradients or movements than average them (a rate, a momentum) must leave them out, since a variance may not overshoot. @default 0
   */
  statistics?: number
  /**
   * Ranks, this one among them, that can sum in one another's memory (effect `sum`): all of the group, or all of this rank's node. All of
   * them are told the same. @default none
   */
  shared?: number[]
  /** What goes from rank to rank of a sum is left to the driver as a whole (effect `allreduce`). Equal on all ranks. @default false */
  lanes?: boolean
  /**
   * First floats of the buckets that gradients are ready in, that of the last layers first; the last one is 0. The running statistics
   * and the tail come with the first bucket. Equal on all ranks. @default [0]
   */
  buckets?: readonly number[]
  /** Tensors of two dimensions or more among the parameters, for codecs that look at them as matrices. @default none */
  matrices?: readonly Matrix[]
  /** Whether a strategy with `rounds` sums the `count` of each local step along with the round. Equal on all ranks. @default false */
  counts?: boolean
}

/**
 * What a strategy is told. Steps are counted from 1: step k is the one after which k steps are applied here.
 *
 * - `group`: a (new) generation starts after `step` applied steps; every earlier transfer, computation and timer is void
 * - `gradients`: what the effect `compute` with the same generation and step asked for lies in arena `gradients`. `samples` is the
 *   loss's own denominator here, which may be 0; `rate` the learning rate that `apply` will use; `last` says that the epochs end with
 *   this step (synchronous jobs, equal on all ranks); `sharers` how many ranks have samples in it (where a strategy has `backups`).
 *   `count` is the number of samples in the batch, if that differs from `samples`, as it does when a sample has many labels or none
 * - `ready`: of what `compute` asked for, the floats from `from` on lie in arena `gradients`, the tail included; the bucket before
 *   them is being computed. `gradients` follows in any case (synchronous jobs whose strategy asks for stages)
 * - `idle`: there is nothing to train now; the computation stays asked for, and asking again is answered by `idle` again or by its
 *   gradients (asynchronous jobs). To a strategy with `backups`: this rank has no samples in the step, and computes nothing for it
 * - `landed`, `sent`: a transfer is whole in the receiver's range, or a sum in its own; the receiver has it, so that the sent range is free
 * - `failed`: a transfer broke; the sender does not know whether the receiver has it. Only an asynchronous strategy goes on after
 *   one: the driver of a synchronous one freezes
 * - `message`: a small message of a peer's strategy, ordered per pair; one may be lost where a connection breaks
 * - `peers`: who of the job's trainers lives (with or without this one), and who was declared dead or left since the last such
 *   event; when a partition heals, one that was declared dead may live again
 * - `freeze`: stop this generation for good; nothing more of it may be applied, the driver drops its transfers
 * - `leave`: this trainer goes in good order; hand on what must not be lost, then be `settled`
 * - `drain`: the epochs are over: bring into `parameters` what the model is made of, then be `settled`
 * - `timer`: a timer the strategy set
 */
export type StrategyEvent =
  | { type: 'group'; group: Group; step: number }
  | { type: 'gradients'; generation: number; step: number; samples: number; count?: number; rate: number; last?: boolean; sharers?: number }
  | { type: 'ready'; generation: number; step: number; from: number }
  | { type: 'idle'; generation: number; step: number }
  | { type: 'landed'; id: string }
  | { type: 'sent'; id: string }
  | { type: 'failed'; id: string }
  | { type: 'message'; from: string; body: Uint8Array }
  | { type: 'peers'; alive: string[]; dead: string[] }
  | { type: 'freeze' }
  | { type: 'leave' }
  | { type: 'drain' }
  | { type: 'timer'; id: string }

/**
 * What a strategy asks for. The driver carries effects out strictly in order and gives the core no further event before all of a
 * step's effects are carried out (it may yield to other work between two). Arithmetic and `apply` are complete before the next
 * effect begins; `receive` and `send` only begin.
 *
 * - `receive`: name where the transfer `id` of peer `from` shall land; only then may the peer send it. The range is not touched
 *   by anyone else until `landed`, or until `cancel`
 * - `send`: send the range as transfer `id`; it stays untouched until `sent` or `cancel`. An id names one transfer from one
 *   trainer to another, both sides use the same. A `receive` over a range that is being sent is allowed where the peer cannot have
 *   the data for it before it has the whole of what is sent
 * - `reduce`: into[i] = from[i] + into[i], float32
 * - `sum`: add up the range over the ranks of `shared`, in place, slice by slice in the order that each has (native/shm-allreduce.ts; ranks are
 *   places in `shared`, slices are of the arena). It only begins; `landed` with its id says that it is whole here and no peer reads the range any more. All of
 *   `shared` make the same sums in the same order; there is one at a time
 * - `allreduce`: take each slice through its actions, in place, over lanes to the ranks that they name (native/tcp-allreduce.ts). It only begins, and
 *   ends as `sum` does. All that have partners make the same ones in the same order; there is one at a time, and it may be beside a `sum`
 * - `copy`: into[i] = from[i]
 * - `blend`: into[i] += factor · (from[i] − into[i])
 * - `combine`: into[i] = alpha · into[i] + beta · from[i]
 * - `fill`: into[i] = value; `offset`: into[i] += value
 * - `multiply`: into[i] = from[i] · by[i]; `divide`: into[i] = from[i] / by[i], 0 where by[i] is 0. A `by` of one float stands for all
 * - `root`: into[i] = √(max(0, from[i]) + epsilon)
 * - `encode`: the codec's words of `from` into `into`. With a residual: of residual + from, and it is then what the words leave out. With a
 *   velocity u: u ← momentum·u + from, and u in the place of `from`; where something was sent u is then 0. `memory` is the codec's own;
 *   `unit` the samples that `from` is a sum over, 1 where absent: thresholds are multiples of it, and what is kept is of the mean
 * - `decode`: into[i] += the i-th float of the words. Words that no encoder writes add nothing
 * - `matmul`: into = keep·into + scale·op(a)·op(b) of matrices that lie row by row (keep 0, scale 1 where absent); `orthonormalise`: the columns of
 *   `into`; `fill-empty`: standard normal numbers in columns of zeros
 * - `aggregate`: `from` holds vectors as long as `into`, one behind the other, and `tails` as many tails as long as `tail`, whose float `samples`
 *   says how many samples the vector comes of. The rule makes one of the vectors, and their median one of the tails (aggregation.ts).
 *   The last `counts` floats of the tails are sample counts, which are summed instead
 * - `apply`: the optimizer applies arena `gradients` (scaled by 1 / the tail's denominator) to arena `parameters`, at `scale` times
 *   the rate (1 where absent; 0: not at all, since the gradients went elsewhere); now `step` steps are applied here. `from` stands in the
 *   place of arena `gradients`, which may be written meanwhile; `ranks` are those whose gradients it holds (where a strategy has `backups`)
 * - `commit`: synchronous strategies with `rounds`: parameters, optimizer and arena `state` as they now are, after `step` steps, are
 *   what a freeze goes back to and a checkpoint holds
 * - `compute`: the arena `gradients` is free; compute the local gradients of `step` from the parameters as they are
 * - `cancel`: forget the transfer `id` in both roles; its range is free
 * - `report`: a figure for the metrics
 */
export type StrategyEffect =
  | { type: 'receive'; id: string; from: string; into: Range }
  | { type: 'send'; id: string; to: string; range: Range }
  | { type: 'sum'; id: string; range: Range; slices: SumSlice[] }
  | { type: 'allreduce'; id: string; range: Range; slices: LaneSlice[] }
  | { type: 'reduce'; into: Range; from: Range }
  | { type: 'copy'; into: Range; from: Range }
  | { type: 'blend'; into: Range; from: Range; factor: number }
  | { type: 'combine'; into: Range; from: Range; alpha: number; beta: number }
  | { type: 'fill'; into: Range; value: number }
  | { type: 'offset'; into: Range; value: number }
  | { type: 'multiply' | 'divide'; into: Range; from: Range; by: Range }
  | { type: 'root'; into: Range; from: Range; epsilon: number }
  | {
      type: 'encode'
      codec: string
      from: Range
      into: Range
      seed: number
      residual?: Range
      velocity?: Range
      momentum?: number
      memory?: Range
      unit?: number
    }
  | { type: 'decode'; codec: string; from: Range; into: Range }
  | {
      type: 'matmul'
      into: Range
      a: Range
      b: Range
      rows: number
      inner: number
      columns: number
      transposeA?: boolean
      transposeB?: boolean
      scale?: number
      keep?: number
    }
  | { type: 'orthonormalise'; into: Range; rows: number; columns: number }
  | { type: 'fill-empty'; into: Range; rows: number; columns: number; seed: number }
  | { type: 'aggregate'; rule: string; from: Range; into: Range; tails: Range; tail: Range; samples: number; counts?: number }
  | { type: 'apply'; step: number; scale?: number; from?: Range; ranks?: readonly number[] }
  | { type: 'commit'; step: number }
  | { type: 'compute'; generation: number; step: number }
  | { type: 'message'; to: string; body: Uint8Array }
  | { type: 'cancel'; id: string }
  | { type: 'report'; name: 'staleness' | 'weight'; value: number }
  | SetTimer
  | CancelTimer

/** Floats of scratch a strategy needs of the driver. */
export interface ArenaSizes {
  outgoing: number
  landing: number
  state: number
}

/** The format version of what a checkpoint holds for a strategy: the result of {@link ExchangeStrategy.checkpoint} and arena `state`. */
export const STRATEGY_STATE_VERSION = 1

/** Options of a strategy as the job's specification holds them. */
export type StrategyOptions = Record<string, unknown>

/**
 * The one interface behind which every algorithm of exchange stands. A strategy is a protocol core: it does no I/O, reads no clock
 * and moves no bytes itself.
 */
export interface ExchangeStrategy<S = unknown> {
  readonly name: string
  /** Every rank applies the same steps in the same order, and a change of members needs a new generation. */
  readonly synchronous: boolean
  /**
   * Synchronous only: ranks take local steps that differ between two `commit`s. A freeze goes back to the last one, and votes compare
   * parameters alone, since optimizers differ. Without it every `apply` commits.
   */
  readonly rounds?: boolean
  /**
   * Gradients move the model by the strategy's own rules, and the optimizer never does: what its settings say of decay, clipping and
   * multipliers is put into the gradients before the strategy is told of them.
   */
  readonly ownRules?: boolean
  /** @throws InvalidParametersError that names a wrong option and says what it may be */
  create(options: StrategyOptions): S
  /** What the driver allocates before it gives the `group` event. */
  arenas(
    state: S,
    group: Pick<Group, 'size' | 'tail' | 'optimizer' | 'members' | 'statistics' | 'shared' | 'lanes' | 'matrices' | 'counts'>
  ): ArenaSizes
  /** Whether it sums arena `gradients` where ranks share memory: then the driver finds out which ones do. @default it does not */
  sums?(state: S): boolean
  /**
   * Where it `sums`: the ranks that this one exchanges with, to which the driver tries to make lanes ({@link Group.lanes}); undefined, on all ranks,
   * where it has no use for them.
   */
  partners?(state: S, group: Pick<Group, 'size' | 'tail' | 'members' | 'rank' | 'shared'>): number[] | undefined
  /** In how many stages gradients shall be computed, at the most, so that it may exchange the first while the others are under way. @default 1 */
  stages?(state: S): number
  /**
   * Ranks whose gradients a step may leave out. Then steps are applied while a late rank still computes: it works on a copy of the parameters, and
   * samples that were left out are trained again. @default 0
   */
  backups?(state: S): number
  /**
   * For a strategy with `rounds`: the range that holds, during a `commit`, the samples of each step of the round, summed over all ranks.
   * It is undefined unless the group has {@link Group.counts}.
   */
  counts?(state: S): Range | undefined
  /** Asynchronous only: how many trainers' gradients one update of the model is made of, where so many take part. @default 1 */
  gathers?(state: S, trainers: number): number
  step(state: S, event: StrategyEvent, env: Env): StrategyEffect[]
  /** Nothing of this trainer is on its way or owed: its parameters (and weight) may be read as final. */
  settled(state: S): boolean
  /** What of the state a checkpoint holds, apart from arena `state`; survives JSON. */
  checkpoint(state: S): unknown
  /** @param saved - what {@link checkpoint} gave; from a file, so it is checked. @throws MalformedError */
  restore(options: StrategyOptions, saved: unknown): S
}
