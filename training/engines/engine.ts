/** The interface between a trainer and the code that runs its model. See docs/internals/engines.md. */

import type { DataBatch, DatasetInfo } from '../../datasets/index.ts'
import type { JobPython, SpareSource } from '../../jobs/python/index.ts'
import type { Score } from '../../jobs/records.ts'
import type { ScriptOutput } from '../../jobs/worker-process/index.ts'
import type { OptimizerTensor } from '../checkpoint/named-state.ts'
import type { GradientReceiver } from '../collectives/tensors/exchange.ts'
import type { GradientForm } from '../collectives/tensors/parts.ts'
import type { ModelContext, ModelFile, OpenedModel } from '../model/source.ts'
import type { Optimizer, SchedulePosition } from '../optimizers/index.ts'
import type { JobSpec } from '../spec/index.ts'
import type { LoopOwner } from '../spec/loop-owner.ts'
import type { ModelSizes, Part, ReplicaEngine } from '../spec/parts.ts'
import type { DeviceExchange } from './device-exchange.ts'
import type { ScriptTimes, Settle } from './pytorch/schema.ts'
import type { SharedState, SharedStateOptions } from './shared-state.ts'

/** A batch of named tensors. An engine may transfer their buffers to another thread, so a batch is used only once. */
export interface Batch extends DataBatch {
  /** The training epoch, which is absent during evaluation. Dropout and the like must depend only on this, `ids` and the job's seed. */
  epoch?: number
}

/** The result of running the model on a batch. */
export interface Outcome {
  /** The sum of the per-sample losses. */
  lossSum: number
  /** The divisor of the mean loss: the number of labels that are not ignored, or the sum of their weights. */
  denominator: number
  /** The divisor of the accuracy, which an evaluation needs if the labels have weights. @default denominator */
  labelCount?: number
  /** The number of correct predictions. */
  correct: number
  computeMs: number
  /** Whether any gradient is not finite. An engine sets it if it got a `lossScale` and kept the gradients on its device. */
  overflow?: boolean
}

/** The options of an engine's `forwardBackward`. */
export interface StepOptions {
  /** To be called for each bucket but the last, when the `gradients` arena is final from index `from` to its end. */
  onReady?(from: number): void
  /** For a script: takes its gradients one by one. The ranges of the other parameters stay undefined. */
  receiver?: GradientReceiver | undefined
  /** For a script whose previous pass was in the same step and had a `receiver`: the result includes that of that pass. */
  continues?: boolean | undefined
  /** Multiplies the loss in a 16-bit backward pass. The gradients are divided by it again, and are not finite after an overflow. */
  lossScale?: number
  /** Sums values over all ranks in place, for synchronized batch normalization. If it rejects, the step must reject too. */
  allreduce?(values: Float32Array | Float64Array): Promise<void>
  /** Takes a script's part of its first sum after this step, which can then travel together with the gradients. */
  logs?: { rank: number; ranks: number; take(values: Float64Array): void } | undefined
  /** If only some ranks take part in `allreduce`: the positions in the epoch that their batches cover. */
  summedPositions?: [start: number, end: number] | undefined
  /**
   * For an engine that `accumulates`: the batch is part `index` of the `count` parts of a step. Part 0 starts a new sum, and
   * the last part delivers it, including the four numbers after the gradients. The outcome is that of this part alone. An engine that
   * owns the loop gets the whole batch as part 0, and divides it itself.
   */
  microBatch?: { index: number; count: number }
  /** For a `resident` engine: the host needs only the four numbers after the gradients, so the rest may stay on the device. */
  keepGradients?: boolean
  /** Whether the gradients will be sent with a 16-bit codec, so that they may also be copied from the device in 16 bits. */
  half?: boolean
  /**
   * For a `volatile` engine that owns the loop: to be called when the `gradients` arena holds the batch's gradients, which may be
   * those of no sample. It leaves the node's sum there for the optimizer's step. If it rejects, the step must reject without any effect.
   */
  sumGradients?(): Promise<void>
  /** For an engine that owns the loop: whether this trainer is the one that should print and log. */
  isMain?: boolean
  /** For such an engine: the number of replicas among which a synchronous step is divided. */
  replicas?: number
}

/** The options of an engine's `forward`. */
export interface ForwardOptions {
  unchanged?: boolean
  collect?: 'first' | 'later'
}

/** The arenas that can be on a device. */
export type ResidentArena = 'parameters' | 'optimizer'

/**
 * Keeps the `parameters` and `optimizer` arenas on a device, and updates them there. The trainer tracks which side is newer. Calls take
 * effect in the order in which they are made, also relative to `forwardBackward`, even if earlier ones have not resolved yet.
 *
 * An engine without its own `optimizer` must give its state the layout of the job's optimizer on the host. Under gossip, `invalidate` can
 * come between a step and its `update`, which must then apply the step's gradients to the merged parameters.
 */
export interface ResidentState {
  /** Takes one optimizer step with the gradients divided by `denominator`, and adds the changes in the statistics, divided likewise. */
  update(update: ResidentUpdate): Promise<void>
  /** Copies an arena from the device to the host. */
  download(arena: ResidentArena): Promise<void>
  /** Hashes both arenas on the device. Replicas of this engine in the same state have the same hash. */
  digest?(): Promise<string>
  /** Reports that the host's arena has changed. The engine uploads it before it next uses it, as it does before the first use. */
  invalidate(arena: ResidentArena): void
}

/** The arguments of {@link ResidentState.update}. */
export interface ResidentUpdate extends Pick<StepOptions, 'isMain'> {
  /** The learning rate. */
  rate: number
  denominator: number
  /** Whether to use the gradients that the last step kept on the device, or the `gradients` arena, which stays unchanged meanwhile. */
  gradients: 'device' | 'host'
  /** Whether the arena holds a sum of 16-bit values, so that it may be copied to the device in 16 bits. */
  half: boolean
  /** For a {@link Part}: the norm of the whole model's gradients before the division, which clipping must use in place of its own. */
  gradientNorm?: number | undefined
  /** The job's position before this step. */
  progress?: SchedulePosition | undefined
  /** For an engine that owns the loop: lets the code between two steps sum values like {@link StepOptions.allreduce}. */
  ranks?: { count: number; index: number; allreduce(values: Float32Array | Float64Array): Promise<void> } | undefined
  /** With local steps, `ranks` are only the trainers that have the same weights. This sums over all of the job's. */
  allreduceJob?: StepOptions['allreduce']
  /** Whether the scripts of `ranks` compare their imported code around a validation. */
  comparesCode?: boolean
  /** Whether the replicas are merged after this step. A script may then wait for that; see {@link ScriptDecisions.awaitsMerge}. */
  endsRound?: boolean
}

/** Where a script is after `step` steps of its job, and what it has decided. */
export interface ScriptDecisions {
  step: number
  /** It is ahead of the job's if the script has ended an epoch early. */
  epoch: number
  hasStopped: boolean
  /** The steps that the script has left before their inner loop. They do not count for the job's limit. */
  emptySteps: number
  /** Whether the code after the step has read `job.is_main`, so that only one trainer may have run some of it. */
  askedForMain: boolean
  /** With local steps: whether the script waits within an update for the merged model. One more update lets it go on. */
  awaitsMerge?: boolean
  /** In an asynchronous job: what the main trainer's script has concluded from its validations, if it has just had one. */
  validationState?: string
  /** The latest score. Its value may be NaN. */
  score: Score | undefined
}

/** The calls for an engine that runs a user's training loop. */
export interface ScriptControl {
  /** What the script has set in its attached objects, by which a resumed run notices an edit. */
  readonly hyperparameters?: Record<string, string> | undefined
  /** It is set from a failed pass until `locate`, if the state is that before the pass. `samples` is the size of the failed micro-batch. */
  readonly undone?: { canBeCut: boolean; samples?: number | undefined } | undefined
  /** It is set if other trainers may map this one's `parameters` and `optimizer` arenas, so that nothing may change those in place. */
  readonly sharedState?: SharedState | undefined
  /** The decisions as of the script's latest step, or of {@link locate}. */
  readonly decisions: ScriptDecisions | undefined
  /** A score that the script has reported after its last epoch. */
  readonly finalScore: Score | undefined
  /** Once the script has ended: how long its own code outside the inner loop has taken. */
  readonly outsideMs?: number | undefined
  /** Whether the script has a loss scaler, which skips a step whose loss is not finite. */
  readonly scalesLoss?: boolean | undefined
  /** It is set before the export if the model may use the tensors of the last checkpoint. */
  checkpointPiece?: ModelPiece | undefined
  /** Whether the script has answered its export by beginning another loop over epochs. */
  readonly hasNextStage?: boolean
  /** Lets a script that has taken its last step run on to that loop, which the main trainer's script has reached. */
  reachNextStage?(): Promise<void>
  /** In an asynchronous job: the step to which the script skips ahead before it computes or exports. */
  jobStep?: number
  /** In an asynchronous job: the main trainer's {@link ScriptDecisions.validationState}, which the script takes over. */
  validationState?: string | undefined
  /** Returns a copy of the script's present weights, in the layout of their arena. */
  copyParameters?(): Promise<Float32Array>
  /**
   * Has a script that takes no further step write out its open files. With `unwinds`, its `finally` blocks and exit handlers run.
   * Returns whether the script has ended.
   */
  settle?(options: Pick<Settle, 'unwinds' | 'isPause'>): Promise<boolean>
  /** Brings `decisions` up to date with a state that the host has written to the arenas. */
  locate(): Promise<void>
  /** Moves the script's loader to the position of its state, or `ahead` to that of a group which it has yet to join. */
  seek?(options: { ahead?: [epoch: number, position: number]; isMain?: boolean }): Promise<void>
  /** Lets the script compute the first samples of its next step without any effect. `batch` is its share of that step. */
  probe?(batch: Batch, options: ProbeOptions): Promise<ProbeReply>
  /** Delivers the gradients of the latest step again. Only an engine that has this gets a {@link StepOptions.receiver}. */
  redeliver?(receiver: GradientReceiver): Promise<void>
  /** Lets the script run up to its first step, from the state in the arenas, and returns what it has found there as JSON. */
  check(): Promise<object>
  /** Writes the script's state to the arenas. If the `optimizer` arena is empty, that is the state which the script itself starts from. */
  store(): Promise<void>
  /** Reports that the host has replaced the state in the arenas. */
  invalidate(): void
}

/** A file with tensors of a script's model, whose name as a piece is not known yet. See jobs/tensor-names.ts. */
export interface ModelPiece {
  /** Where the script can read the file, if it exists. */
  readonly path: string | undefined
  /** Names the piece in the script's drafts of indexes. Returns the names of the script's files, with that of the piece if they use it. */
  complete(names: string[]): Promise<string[]>
}

/** See `ProbeRequest` in python/gradmesh_engine/node/protocol.py. */
export interface ProbeOptions {
  samples: number
  roundingBits?: number | undefined
  isWarmUp?: boolean | undefined
  isMain?: boolean | undefined
  replicas: number
  /** The number of micro-batches in the trainer's share. */
  pieces: number
}

/** What a script has computed, as JSON, or why it could not. */
export interface ProbeReply {
  probe?: object | undefined
  probeObstacle?: string | undefined
}

/** Where a script works on a trainer, and what becomes of the files that it writes. */
export interface ScriptFolders {
  readonly cwd: string
  readonly outputDir: string
  /** The script's arguments, with this node's paths. */
  readonly args: string[]
  /** The file in which the script notes what it writes. */
  readonly journal: string
  /** Adds the files that other trainers have saved. Without `waits`, large ones may still be on their way. */
  update(options?: { waits?: boolean }): Promise<void>
  /** Tells a joining trainer of the large files that it may have missed, so that its `update` need not wait for them. */
  repeatAnnouncements?(trainer: string): void
  /** Gives the other trainers what the script has written. Without `waits`, large files follow in the background. */
  save(options?: { waits?: boolean; step?: number; beforeSumOf?: number }): Promise<void>
  /** Is told of each sum over the trainers for which the script waits. */
  noteSum?(sum: Promise<unknown>): void
  /** Like `save` between two steps, but it waits for no other node. */
  saveAtOnce?(options?: { onlyIfWritten?: boolean }): Promise<void>
  /** Tells the other trainers of files that the script has written, and that no snapshot has yet. */
  noteUnsaved?(files: string[]): void
  /** Says that a checkpoint of this step is being written, and that the files have been saved for it. */
  noteCheckpoint?(step: number): void
  /** Resolves when another node has the saved files, or none can get them. */
  copied?(): Promise<void>
  /** Whether the main trainer has said that it has run the code after a step, and saved the files. */
  isSavedAfter?(step: number): boolean
  /** Names what a return to a checkpoint does not bring back. The trainer forgets that when it restarts. */
  warnBeforeReturn?(step: number): void
  /** Returns what the main trainer has taken with it, if it is no member any more. With `canReturn`, the last checkpoint is older. */
  lostWithMain?(isMember: (trainer: string) => boolean): Promise<{ paths: string[]; canReturn: boolean } | undefined>
  /**
   * Waits while the main trainer must be another one, because only that has the script's files outside its project.
   *
   * @returns why this trainer cannot go on, if it is to be the main one and the other is not coming
   */
  awaitOwner?(generation: { members: readonly { slot: string }[]; isMain: boolean; signal: AbortSignal }): Promise<Error | undefined>
  /** Whether that wait is under way, so that this trainer reaches no pause between two steps. */
  readonly awaitsOwner?: boolean
  /** Answers a script that starts, or becomes the main one. */
  answer?(call: { action: string; stage: number; step: number; made: Record<string, string[]> }): Promise<unknown>
  /** Saves the files of a script that has ended, and returns the names of those that it has put into the job's folder. */
  finish(): Promise<string[]>
  /** Offers files in the job's folder although the script has failed. */
  keep(names: string[]): Promise<void>
}

/** The places of named tensors in a flat array. Offsets and sizes count floats. The multipliers scale the learning rate and weight decay. */
export interface TensorLayout {
  total: number
  parameters: {
    name: string
    shape: number[]
    offset: number
    size: number
    lrMult: number
    decayMult: number
    /** Whether this statistic starts from its initial values if a checkpoint lacks it. */
    optional?: boolean
    /** For a {@link Part} that holds only some rows of the tensor called `name`: the whole tensor's shape, and the first of those rows. */
    whole?: { shape: number[]; row: number }
    /** For a {@link Part}: whether another part holds the same values, so that these are not counted in a norm. */
    copy?: boolean
  }[]
}

/** The host memory that a trainer shares with its engine. */
export interface EngineArenas {
  /** The parameters, followed by the running statistics. */
  parameters: Float32Array
  /**
   * The gradients of the summed loss. They are followed by the changes in the running statistics, multiplied by the loss's denominator so
   * that they can be averaged like gradients, and then by four numbers: `lossSum`, `denominator`, `correct` and the batch's `count`.
   */
  gradients: Float32Array
  /** The optimizer's state. */
  optimizer: Float32Array
}

/**
 * Runs one job's model on one device. A computation rejects with `InvalidParametersError` if the same batch would always fail, which fails the
 * job. Any other error restarts the trainer. A call of `forward` may overlap another computation.
 */
export interface ModelRunner {
  /** The trainable parameters. Every trainer of a job must arrive at the same layout. */
  readonly layout: TensorLayout
  /** The running statistics, which are updated without a gradient. Their offsets count from the end of the parameters. */
  readonly statistics: TensorLayout
  /** Whether {@link Outcome.correct} is meaningful, so that an accuracy is reported. */
  readonly classifies: boolean
  /** Writes the initial values of the parameters or the running statistics. They must depend only on the model and the seed. */
  initialize(part: 'layout' | 'statistics', seed: number | string, into: Float32Array): void
  /** Acquires the device. It is called once, before the first computation. An engine that is only inspected is closed without it. */
  start(arenas: EngineArenas): void | Promise<void>
  /** Runs the forward and backward pass with the current parameters and fills the `gradients` arena. */
  forwardBackward(batch: Batch, options?: StepOptions): Promise<Outcome>
  /**
   * Evaluates a batch with other parameters, followed by their running statistics. It leaves the arenas unchanged.
   *
   * @param options.unchanged - whether this array was passed before and has not changed since, so that a copy on a device is still valid
   * @param options.collect - set if the batch is the first or a later one of an evaluation, whose `metrics` will be asked for
   */
  forward(batch: Batch, parameters: Float32Array, options?: ForwardOptions): Promise<Outcome>
  /** Returns further metrics of the batches that were collected, by name. */
  metrics?(): Promise<Record<string, number> | undefined>
  /**
   * Writes the trained model into an existing folder as `model.EXT`, with any further files as `model.EXT.*`. It returns their names.
   *
   * Of a split model, only the first {@link Part} is called, and `checkpoint` has the paths of the files of all parts. An engine that
   * owns the loop is instead called on all parts of a replica, of which the first writes the files.
   *
   * @param prefix - what precedes the names of the model's tensors in `checkpoint`
   */
  export(
    folder: string,
    parameters: Float32Array,
    metadata: Record<string, string>,
    checkpoint?: string[],
    prefix?: string
  ): Promise<string[]>
  close(): void | Promise<void>
}

/** How an engine delivers its gradients. */
export interface GradientDelivery {
  /** The offsets at which the gradient buckets start, in the order in which they are completed. The last one is 0. */
  readonly buckets: number[]
  /** Whether `buckets` are the engine's own choice; see {@link EngineContext.mayChooseBuckets}. */
  readonly choseBuckets: boolean
  /** For a script: the form of each parameter's gradient. */
  readonly forms?: readonly GradientForm[] | undefined
  /** Whether the engine sums the gradients of micro-batches itself. See {@link StepOptions.microBatch}. */
  readonly accumulates: boolean
  /** Whether the last running statistic says which parameters a step has used; see `PluginEngine.tracksUsage`. */
  readonly tracksUsage: boolean
  /** Whether the loss of a batch is a sum, so that the optimizer gets its gradient without a division by the denominator. */
  readonly sumsLoss: boolean
}

/** What an engine replaces of the job's optimizer. It is empty if that optimizer takes the steps on the host. */
export interface UpdateRule {
  /** With a {@link EngineDevice.resident} state, it only describes that state, and its `apply` is not called. */
  readonly optimizer?: Optimizer | undefined
  /** The tensors in the state of that optimizer. With them, a run can resume with its model split in another way. */
  readonly optimizerTensors?: readonly OptimizerTensor[] | undefined
  /** Returns the rate that replaces the job's `lr`. The job's schedule multiplies it. */
  baseRate?(position: SchedulePosition): number | undefined
  /** Writes the optimizer's state to its arena, for a `volatile` engine that keeps that state elsewhere. It may overlap a computation. */
  storeOptimizer?(): Promise<void>
}

/** What an engine keeps outside the host's arenas. It is empty if the engine computes in those. */
export interface EngineDevice {
  /** A `volatile` engine may have this only with `localUpdates`. */
  readonly resident?: ResidentState | undefined
  /** Sums gradients with other trainers on their devices. It is used only if the engine is `resident` and accumulates. */
  readonly exchange?: DeviceExchange | undefined
  /** The bytes that the engine has copied to and from its device so far. */
  copied?: { toDevice: number; fromDevice: number } | undefined
  /** For a stage of a pipeline: how long its steps have waited for the other stages so far. */
  stageWaitMs?: number | undefined
  /** How long the engine has waited for its own loader and files so far. All but `beforeStepMs` of that was part of a `computeMs`. */
  waits?: { dataMs: number; saveMs: number; beforeStepMs: number } | undefined
  /** What a script's own code has needed in its latest step. */
  times?: ScriptTimes | undefined
}

/** What checkpoints and other trainers have to know about an engine's state, besides its layout. */
export interface StateFormat extends Pick<OpenedModel, 'snapshot' | 'restore'> {
  /** The names of the tensors that keep their initial values. A checkpoint in which one of them was trained cannot be resumed. */
  readonly frozen: ReadonlySet<string>
  /** Numbers that describe each of those tensors. A checkpoint stores them, and cannot be resumed with others. */
  readonly frozenValues?: Record<string, string> | undefined
  /** Whether the length of the `optimizer` arena varies, so that it travels with the state. */
  readonly isResizable: boolean
}

/** What an engine has found out when it was opened. */
export interface EngineReport {
  /** The warnings and the other sentences that are shown when the job is submitted. */
  readonly notes: string[]
  readonly summary: string[]
  /** Sentences for the job's log about how this device differs from what the job asked for. */
  readonly warnings: string[]
  /** Whether the model cannot fail on the job's data, so that the submission needs no trial batches. */
  readonly skipTrial: boolean
  /** Whether the model brings the optimizer that takes the steps, so that the job's is not used. */
  readonly usesOwnOptimizer: boolean
  /** Why several trainers would not give the result of a plain loop. */
  readonly differences?: string[] | undefined
  /** The kind of the model's batch normalization, if the engine can synchronize it. */
  readonly batchNorm?: 'plain' | 'synchronized' | undefined
  /** With `check`, for a split model: its sizes, and whether a GPU would hold the optimizer's state. */
  readonly measured?: { sizes: ModelSizes; isResident: boolean } | undefined
}

/** An open engine, by its roles. plugin.ts gives the engines of other packages this form. */
export interface Engine extends ModelRunner {
  readonly loop: LoopOwner
  readonly gradients: GradientDelivery
  readonly update: UpdateRule
  readonly device: EngineDevice
  readonly state: StateFormat
  readonly report: EngineReport
  /** An engine that was opened for a {@link EngineContext.part} must have this. */
  readonly replica?: ReplicaEngine | undefined
  /** It is present for a script whose state is resizable. */
  readonly script?: ScriptControl | undefined
}

/** The job, the data and the device that an engine is opened for. */
export interface EngineContext {
  data: ModelContext['data'] & Pick<DatasetInfo, 'inputs' | 'labels'>
  spec: ModelContext['spec'] & Pick<JobSpec, 'optimizer' | 'shard' | 'pipeline' | 'cuts' | 'recompute'> & { seed: number | string }
  /** The folder with the files that the definition's `collect` returned. */
  folder: string
  /**
   * A trainer opens its engine with `train`, and must not have its thread blocked for long. The submitting node uses `check`. With
   * `simulate`, the engine may block the thread, and must keep its state in the arenas, which all simulated trainers take turns to use.
   */
  mode: 'train' | 'check' | 'simulate'
  /** With `check`: the samples of a step over all trainers, and the size and first samples of the training split if they are known. */
  plan?: {
    stepSamples: number
    count?: number
    batch?: Batch
    /** Asks for the engine's `measured`, even though the model is not split. */
    measures?: boolean
    /** Asks for a `TooLargeError` as soon as the model turns out to have more parameters than this. */
    maxParameters?: number
    /** The bytes of the devices that will probably run the stages of a pipeline. */
    stageMemory?: number[] | undefined
    /** Whether the replicas take local steps, so that their objects differ between two averaging rounds. */
    hasLocalSteps?: boolean | undefined
  }
  /** With `train`: the part of the model to hold, if the job splits it. Opening the engine must not wait for the other parts. */
  part?: Part | undefined
  /** The kind of device: `cpu`, `cuda` or `webgpu`. */
  provider: string
  /** The number of threads that a computation may use. */
  threads: number
  /** The number of gradient buckets that the strategy asks for. @default 1 */
  buckets?: number
  /** Whether the engine may choose other buckets for its device. The allreduce uses them if all ranks choose the same. @default false */
  mayChooseBuckets?: boolean
  /** Whether the `parameters` arena can change during a computation. The engine must then compute with a copy. @default false */
  volatile?: boolean
  /**
   * Whether a `volatile` engine may be `resident` all the same, because only its own gradients are applied. The host then changes the
   * parameters only after a `download`, and reports it with `invalidate`. Both, and `forward`, may come between any two calls. The
   * `optimizer` arena holds zeros until it is first invalidated, and takes no memory unless the engine reads it. @default false
   */
  localUpdates?: boolean | undefined
  /** It is set if a script on a GPU may share the host's copy of its state, because the strategy never writes to that. */
  sharedState?: SharedStateOptions | undefined
  /** For a script: its field of the job's record. */
  script?:
    | {
        format: number
        earlierFormat?: number | undefined
        isUnchecked?: true | undefined
        signature?: string | undefined
        stage?: { number: number; step: number } | undefined
        /** Whether the job has `TENSOR_PIECES_FEATURE`. */
        storesPieces?: boolean | undefined
      }
    | undefined
  /** For a script: the engine of its previous stage, whose process goes on. */
  previous?: Engine | undefined
  /** For a script on a trainer. */
  folders?: ScriptFolders | undefined
  /** For a script: returns the first value that any trainer of the job has given under a name. A value of null only asks for that. */
  agree?(name: string, value: unknown): Promise<{ value: unknown; isFirst: boolean }>
  /** Asks the engine to record where each operator ran, in JSON files whose paths start with this. They are complete after `close`. */
  profile?: string
  /** For a PyTorch model: the interpreter that has the job's requirements, its variables, folder and limit, and the node's spare. @default the node's interpreter */
  python?: (JobPython & { spares?: SpareSource }) | undefined
  /** Adds lines to the job's log. It is absent unless a trainer opens the engine. */
  log?(level: 'info' | 'warn' | 'error', lines: string[]): void
  /** For a script on a trainer: takes what it prints. */
  output?: ScriptOutput | undefined
  /** Adds named values to the job's charts. It is absent unless a trainer opens the engine. */
  logValues?(step: number, values: Record<string, number>): void
  /** For a script on a trainer: is told how its imported code differs from the main trainer's. */
  onOtherCode?: ((differences: string) => void) | undefined
  signal?: AbortSignal
}

/** What the submitting node needs of an engine before it opens it. */
export interface ModelCollector {
  name: string
  /** Reads the model's files on the submitting node, so that they travel with the job. `name` is the name to give the main file. */
  collect?(spec: EngineContext['spec'], name: string): Promise<ModelFile[]>
  /** Copies further files into the existing `folder`, which are too large for {@link collect}. It returns their names. */
  copyFiles?(spec: EngineContext['spec'], folder: string): Promise<string[]>
}

/**
 * An engine as a node registers it. A job selects it by its name.
 *
 * A batch has named float32 or int32 tensors under `inputs`, and `labels`. Negative class labels do not count.
 */
export interface EngineDefinition extends ModelCollector {
  /** @throws InvalidParametersError if the model does not fit the job's data or loss */
  open(context: EngineContext): Engine | Promise<Engine>
}
