import type { CancelTimer, Env, SetTimer } from '../../common/index.ts'
import type { Matrix, ProductShape } from './matrices.ts'

/**
 * The flat float32 buffers that a strategy works on. The executor owns the memory, and a strategy only refers to ranges of it.
 *
 * - `gradients`: the local step's gradients (`size` floats), followed by the step statistics, called the tail (`tail` floats)
 * - `parameters`: the current parameters (`size` floats)
 * - `optimizer`: the local optimizer's state (`optimizer` floats)
 * - `outgoing`, `landing`: scratch space for sending and for receiving. The strategy chooses their sizes.
 * - `state`: floats that the strategy keeps across steps and that a checkpoint must hold, such as an anchor or an outer momentum
 */
export type Arena = 'gradients' | 'parameters' | 'optimizer' | 'outgoing' | 'landing' | 'state'

/** A part of an arena. The offset and the length are in floats. */
export interface Range {
  arena: Arena
  offset: number
  length: number
}

/** A trainer in a group. Names are never reused: a restarted process gets a new one. */
export interface Member {
  trainer: string
  /** The node that hosts the trainer. Communication within a node is cheap. */
  node?: string
}

/** The trainers that train together in one generation, and the layout of their arenas. */
export interface Group {
  job: string
  generation: number
  /** This trainer's own name. */
  self: string
  /**
   * The members, sorted by name. In a synchronous job these are exactly the ranks. In an asynchronous job they are the initial members, who
   * start with equal push-sum weights. Any other trainer is a late joiner and gets its parameters from a neighbour before its first step.
   */
  members: Member[]
  /** The index of `self` in `members`, or −1 for a late joiner. */
  rank: number
  /** The number of floats in the parameters. */
  size: number
  /** The number of floats of step statistics (loss sum, denominator, correct predictions, samples) that are summed with the gradients. */
  tail: number
  /** The number of floats in the local optimizer's state. */
  optimizer: number
  /**
   * The number of floats at the end of `size` that are running statistics instead of weights. In arena `gradients`, their place holds the
   * step's change to them times the tail's denominator, and `apply` adds the mean change regardless of the learning rate. They are averaged
   * like weights. A rule that does more than average, such as a learning rate or a momentum, must skip them, because a variance must not
   * overshoot. @default 0
   */
  statistics?: number
  /**
   * The start offsets of the gradient buckets, in the order in which they become ready: the last layers come first, and the final offset is
   * 0. The running statistics and the tail belong to the first bucket. The offsets are equal on all ranks. @default [0]
   */
  buckets?: readonly number[]
  /** The parameter tensors with at least two dimensions, for codecs that treat them as matrices. @default none */
  matrices?: readonly Matrix[]
  /** All trainable tensors. It is absent or empty if the model's tensors are not known, as in a simulation of sizes only. */
  tensors?: readonly { name: string; shape: readonly number[]; offset: number; size: number }[]
  /** Whether a strategy with `rounds` sums the `count` of each local step along with the round. Equal on all ranks. @default false */
  counts?: boolean
  /** Whether the allreduce of the gradients applies the job's codec by itself. Equal on all ranks. @default false */
  encodes?: boolean
}

/** The part of a {@link Group} that is equal on all ranks and determines the sizes of a strategy's buffers. */
export type GroupLayout = Pick<
  Group,
  'size' | 'tail' | 'optimizer' | 'members' | 'statistics' | 'matrices' | 'tensors' | 'counts' | 'encodes'
>

/** An in-place sum of one range over all ranks, which a strategy repeats every round. It must be equal on all ranks. */
export interface AllreduceSpec {
  /** Names the allreduce in effects and events, and is the prefix of its transfer ids. */
  id: string
  /** The number of the first round, which is part of the transfer ids. */
  round: number
  range: Range
  /** The name of the algorithm, which fixes the order of the additions. */
  algorithm: string
  /** The number of floats per transfer over a channel, if the job sets it. */
  segment?: number | undefined
}

/**
 * The inputs of a strategy. Steps are counted from 1, so after step k this trainer has applied k steps.
 *
 * - `group`: a new generation starts after `step` applied steps. All earlier transfers, computations and timers are void.
 * - `gradients`: the gradients that `compute` requested for this generation and step are in arena `gradients`.
 *   - `samples` is the local denominator of the loss, and may be 0.
 *   - `count` is the number of samples in the batch if that differs from `samples`, as it does when a sample has many labels or none.
 *   - `rate` is the learning rate that `apply` will use.
 *   - `last` marks the final step of a synchronous job, and is equal on all ranks.
 *   - `endsRound` asks a strategy with `endsRounds` to make all replicas equal and commit after this step. It is equal on all ranks.
 *   - `sharers` is the number of ranks that have samples in this step. It is given to strategies with `backups`.
 * - `ready`: the requested gradients from offset `from` on, including the tail, are in arena `gradients`, and the next bucket is being
 *   computed. A `gradients` event always follows. Only synchronous strategies that ask for `stages` receive this event.
 * - `idle`: in an asynchronous job, there is nothing to train at the moment. The `compute` request stays open, and repeating it yields
 *   either `idle` again or the gradients. For a strategy with `backups`, it means that this rank has no samples in the step.
 * - `landed`: a transfer has been received completely, or the range of an `allreduce` holds the sum.
 * - `sent`: the receiver has the whole transfer, so the sent range is free. After an `allreduce`, no peer reads its range any more.
 * - `failed`: a transfer broke, and the sender does not know whether it arrived. Only asynchronous strategies continue after this; the
 *   executor of a synchronous strategy freezes the generation.
 * - `message`: a small message from a peer's strategy. Messages are ordered per pair of trainers, and may be lost if a connection breaks.
 * - `peers`: the job's live trainers, with or without this one, and those that were declared dead or left since the previous `peers`
 *   event. A trainer that was declared dead may return when a partition heals.
 * - `freeze`: the generation has ended permanently. Nothing more may be applied in it, and the executor drops its transfers.
 * - `leave`: this trainer is leaving gracefully. The strategy hands over what must not be lost and then becomes `settled`.
 * - `drain`: the last epoch is over. The strategy puts its part of the final model into `parameters` and then becomes `settled`.
 * - `timer`: a timer that the strategy set has fired.
 */
export type StrategyEvent =
  | { type: 'group'; group: Group; step: number }
  | {
      type: 'gradients'
      generation: number
      step: number
      samples: number
      count?: number
      rate: number
      last?: boolean
      endsRound?: boolean
      sharers?: number
    }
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
 * The outputs of a strategy. The executor runs them strictly in order, and delivers no further event until all effects of one call to
 * `step` have run. It may yield to other work between two effects. Arithmetic and `apply` finish before the next effect starts, whereas
 * `receive`, `send` and `allreduce` only start an operation.
 *
 * Communication:
 *
 * - `receive`: post a receive buffer for transfer `id` from peer `from`. The peer's data moves only after this. Nothing else may touch the
 *   range until `landed` or `cancel`.
 * - `send`: send the range as transfer `id`. The range must stay unchanged until `sent` or `cancel`. An id names one transfer between two
 *   trainers, and both sides use the same id. A `receive` into a range that is being sent is allowed if the peer cannot produce its data
 *   before it has received the whole range.
 * - `cancel`: abandon transfer `id`, as sender or as receiver, and free its range.
 * - `message`: send a small message to a peer's strategy.
 * - `allreduce`: this rank's contribution to allreduce `id` ({@link ExchangeStrategy.allreduces}) is in its range, from offset `from` on.
 *   The offsets of a round must be among {@link Group.buckets}, and the last one is 0. The events `landed` and `sent` follow in this order.
 *
 * Arithmetic, in float32:
 *
 * - `reduce`: into[i] = from[i] + into[i]
 * - `copy`: into[i] = from[i]
 * - `blend`: into[i] += factor · (from[i] − into[i])
 * - `combine`: into[i] = alpha · into[i] + beta · from[i]
 * - `fill`: into[i] = value
 * - `offset`: into[i] += value
 * - `multiply`: into[i] = from[i] · by[i]. A `by` of length 1 is broadcast.
 * - `divide`: into[i] = from[i] / by[i], or 0 where by[i] is 0. A `by` of length 1 is broadcast.
 * - `root`: into[i] = √(max(0, from[i]) + epsilon)
 * - `encode`: write the codec's payload for `from` to `into`. With `residual`, encode residual + from and keep what the payload omits as
 *   the new residual. With `velocity` u, first set u ← momentum·u + from and use u in place of `from`, then zero u wherever something was
 *   sent. `memory` is the codec's own state. `unit` (default 1) is the number of samples that `from` sums: thresholds are multiplied by it,
 *   and the residual and the velocity are stored per sample.
 * - `decode`: add the decoded floats to `into`. A malformed payload adds nothing.
 * - `matmul`: into = keep·into + scale·op(a)·op(b), for row-major matrices. `keep` defaults to 0 and `scale` to 1.
 * - `orthonormalise`: orthonormalise the columns of `into`.
 * - `fill-empty`: fill the all-zero columns of `into` with standard normal numbers.
 * - `aggregate`: `from` holds one vector per rank and `tails` one tail per rank, and `samples` is the index of the sample count in a tail.
 *   The rule combines the vectors into `into`, and the median combines the tails into `tail` (aggregation.ts). The last `counts` floats of
 *   the tails are sample counts, which are summed instead.
 * - `kernel`: call `run` with views of `into` and of the `inputs`, for arithmetic that no other effect provides. It may write only to
 *   `into` and must not keep the views. It must not change the strategy's state either, because a simulation of sizes only never calls it.
 *
 * Training:
 *
 * - `compute`: arena `gradients` is free; compute the local gradients of `step` from the current parameters.
 * - `apply`: the optimizer applies arena `gradients`, divided by the tail's denominator, to arena `parameters`. Afterwards `step` steps are
 *   applied. `scale` (default 1) multiplies the learning rate; 0 skips the update, because the gradients were applied elsewhere. `from`
 *   replaces arena `gradients`, which may then be written meanwhile. With `backups`, `ranks` lists the ranks whose gradients are included.
 * - `commit`: for synchronous strategies with `rounds`. The current parameters, optimizer state and arena `state`, after `step` steps,
 *   become the state that a freeze rolls back to and that a checkpoint holds.
 * - `report`: record a metric.
 * - `setTimer`: with `awaitsTransfers`, the timer of a large model also waits while the transfers that are open at its time keep moving.
 */
export type StrategyEffect =
  | { type: 'receive'; id: string; from: string; into: Range }
  | { type: 'send'; id: string; to: string; range: Range }
  | { type: 'allreduce'; id: string; from: number }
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
  | ({ type: 'matmul'; into: Range; a: Range; b: Range } & ProductShape)
  | { type: 'orthonormalise'; into: Range; rows: number; columns: number }
  | { type: 'fill-empty'; into: Range; rows: number; columns: number; seed: number }
  | { type: 'aggregate'; rule: string; from: Range; into: Range; tails: Range; tail: Range; samples: number; counts?: number }
  | { type: 'kernel'; into: Range; inputs: readonly Range[]; run(into: Float32Array, ...inputs: Float32Array[]): void }
  | { type: 'apply'; step: number; scale?: number; from?: Range; ranks?: readonly number[] }
  | { type: 'commit'; step: number }
  | { type: 'compute'; generation: number; step: number }
  | { type: 'message'; to: string; body: Uint8Array }
  | { type: 'cancel'; id: string }
  | { type: 'report'; name: 'staleness' | 'weight'; value: number }
  | (SetTimer & { awaitsTransfers?: boolean })
  | CancelTimer

/** The effects that remain when a `StrategyRunner` has passed the allreduces to their collectives. */
export type ExecutorEffect = Exclude<StrategyEffect, { type: 'allreduce' }>

/** The number of floats that the executor must allocate for each of the strategy's own arenas. */
export interface ArenaSizes {
  outgoing: number
  landing: number
  state: number
}

/** The format version of what a checkpoint holds for a strategy: the result of {@link ExchangeStrategy.checkpoint} and arena `state`. */
export const STRATEGY_STATE_VERSION = 1

/** A strategy's options, as they appear in the job specification. */
export type StrategyOptions = Record<string, unknown>

/** An outer update rule that is written in Python. */
export interface PythonRule {
  file: string
  source: string
  /** The default number of local steps, the names of the rule's arrays in arena `state`, and those of its options. */
  h: number
  buffers: string[]
  known: string[]
  /** Changes the parameters and the buffers, given the trainers' mean change in a round. The engine sets it once Python has the class. */
  update?(parameters: Float32Array, change: Float32Array, buffers: Float32Array, round: number): void
}

/**
 * The interface that every exchange algorithm implements. A strategy is a pure state machine: it does no I/O, reads no clock and moves no
 * data itself. An executor delivers its events and runs its effects.
 */
export interface ExchangeStrategy<S = unknown> {
  readonly name: string
  /** Whether every rank applies the same steps in the same order. A membership change then needs a new generation. */
  readonly synchronous: boolean
  /**
   * For synchronous strategies: whether ranks take different local steps between two `commit` effects. A freeze then rolls back to the last
   * commit, and votes compare only the parameters, because the optimizer states differ. Otherwise every `apply` commits.
   */
  readonly rounds?: boolean
  /**
   * With `rounds`: whether the strategy follows `endsRound`, so that a freeze need not roll back. The next generation may then start at the
   * last commit and repeat the `gradients` events since, with the parameters after the last of them and without running their `apply`.
   */
  readonly endsRounds?: boolean
  /** With `rounds`: whether a round merges the parameters only in part, so that the replicas still differ afterwards. */
  readonly mergesPartly?: boolean
  /**
   * The number of arrays at the start of arena `state` that have the layout of the parameters. A run that resumes with its model split in
   * another way keeps them, and the rest of the arena starts as zeros. @default 0
   */
  readonly stateArrays?: number
  /**
   * Whether the strategy updates the model with its own rules instead of the optimizer. The optimizer's weight decay, clipping and
   * multipliers are then folded into the gradients before the strategy receives them.
   */
  readonly ownRules?: boolean
  /** With `ownRules`: a phrase that names the rule to the user, such as `plain SGD`. */
  readonly updateRule?: string | undefined
  /**
   * For asynchronous strategies: whether each trainer applies its own gradients and only parameters are exchanged, as in gossip. No effect
   * may refer to arena `gradients` or `optimizer`, and no `apply` may have a `scale` of 0. A GPU then keeps both to itself, and copies its
   * parameters only when an effect refers to them.
   */
  readonly localUpdates?: boolean
  /**
   * For synchronous strategies: whether the ranks differ at a commit in arena `state`, or with `rounds` in their parameters. A checkpoint
   * and a joining rank get the values of one rank, so a resumed run is not bit-identical to an uninterrupted one.
   */
  readonly privateState?: boolean
  /** For asynchronous strategies: whether the event `group` sets up arena `state` anew, so that checkpoints leave it out. */
  readonly rebuildsState?: boolean
  /** Whether the strategy's traffic depends on {@link Group.matrices}, so that a parameter count is not enough to simulate it. */
  readonly needsShapes?: boolean
  readonly pythonRule?: PythonRule
  /** Creates the initial state. @throws InvalidParametersError that names an invalid option and its valid values */
  create(options: StrategyOptions): S
  /** The arena sizes that the executor allocates before it delivers the `group` event. */
  arenas(state: S, group: GroupLayout): ArenaSizes
  /** For synchronous strategies: the allreduces that it asks for in a generation that starts after `step` steps. @default none */
  allreduces?(state: S, group: GroupLayout, generation: number, step: number): AllreduceSpec[]
  /** The maximum number of gradient buckets. With several, the exchange of one bucket overlaps the computation of the next. @default 1 */
  stages?(state: S): number
  /** Whether the job has left the number of buckets open and the strategy can take any, so that a GPU may choose them. @default false */
  acceptsBuckets?(state: S): boolean
  /**
   * The number of ranks whose gradients a step may omit. Steps are then applied while a late rank is still computing, so that rank works on
   * a copy of the parameters. Omitted samples are trained again. @default 0
   */
  backups?(state: S): number
  /**
   * For a strategy with `rounds`: the range that holds, during a `commit`, the samples of each step of the round, summed over all ranks.
   * It is undefined unless the group has {@link Group.counts}.
   */
  counts?(state: S): Range | undefined
  /**
   * For asynchronous strategies that update one shared model: how many gradients make up an update when `trainers` trainers take part.
   * Otherwise each replica takes its own steps, and one step of every trainer counts as one update.
   */
  gathers?(state: S, trainers: number): number
  /** The number of steps between two exchanges of a parameter, if the strategy fixes that. @default 1 */
  localSteps?(state: S): number
  /**
   * For a strategy with `rounds`: the step after which it commits next, unless the round ends early. A validation after that step then
   * waits for the commit. The result may depend only on the options and on `committed`, the step of the last commit.
   */
  roundEnd?(state: S, committed: number): number
  /** Handles one event. It updates `state` in place and returns the effects to run. */
  step(state: S, event: StrategyEvent, env: Env): StrategyEffect[]
  /** Whether this trainer has nothing in flight and owes nothing, so that its parameters and push-sum weight may be read as final. */
  settled(state: S): boolean
  /** The JSON-serializable part of the state that a checkpoint holds, in addition to arena `state`. */
  checkpoint(state: S): unknown
  /** @param saved - the result of {@link checkpoint}. It comes from a file and must be validated. @throws MalformedError */
  restore(options: StrategyOptions, saved: unknown): S
}
