/** The interface between a trainer and the code that runs its model. See docs/engines.md. */
import type { DataBatch, DatasetInfo } from '../../../datasets/index.ts'
import type { ModelContext, ModelFile, OpenedModel } from '../model/source.ts'
import type { Optimizer } from '../optimizers/index.ts'
import type { JobSpec } from '../service-types.ts'

/** A batch of named tensors. An engine may transfer their buffers to another thread, so a batch is used only once. */
export interface Batch extends DataBatch {
  /** The training epoch, which is absent during evaluation. Dropout and the like must depend only on this, `ids` and the job's seed. */
  epoch?: number
}

/** The result of running the model on a batch. */
export interface Outcome {
  /** The sum of the per-sample losses. */
  lossSum: number
  /** The divisor of the mean loss: the number of labels that are not ignored. */
  denominator: number
  /** The number of correct predictions. */
  correct: number
  computeMs: number
}

/** The places of named tensors in a flat array. Offsets and sizes count floats. The multipliers scale the learning rate and weight decay. */
export interface TensorLayout {
  total: number
  parameters: { name: string; shape: number[]; offset: number; size: number; lrMult: number; decayMult: number }[]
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
 * One job's model on one device. A computation rejects with `InvalidParametersError` if the same batch would always fail, which fails the
 * job. Any other error restarts the trainer. A call of `forward` may overlap another computation.
 */
export interface Engine extends Pick<OpenedModel, 'snapshot' | 'restore' | 'notes'> {
  /** The trainable parameters. Every trainer of a job must arrive at the same layout. */
  readonly layout: TensorLayout
  /** The running statistics, which are updated without a gradient. Their offsets count from the end of the parameters. */
  readonly statistics: TensorLayout
  /** Whether {@link Outcome.correct} is meaningful, so that an accuracy is reported. */
  readonly classifies: boolean
  /** The offsets at which the gradient buckets start, in the order in which they are completed. The last one is 0. @default [0] */
  readonly buckets?: number[]
  /** The names of the tensors that keep their initial values. A checkpoint in which one of them was trained cannot be resumed. */
  readonly frozen?: ReadonlySet<string>
  /** Set this if the model cannot fail on the job's data, to skip the trial batches when the job is submitted. */
  readonly skipTrial?: boolean
  /** Replaces the job's optimizer, for example with one that runs on the device. */
  readonly optimizer?: Optimizer
  /** Writes the initial values of the parameters or the running statistics. They must depend only on the model and the seed. */
  initialize(part: 'layout' | 'statistics', seed: number | string, into: Float32Array): void
  /** Acquires the device. It is called once, before the first computation. An engine that is only inspected is closed without it. */
  start(arenas: EngineArenas): void | Promise<void>
  /**
   * Runs the forward and backward pass with the current parameters and fills the `gradients` arena.
   *
   * @param options.onReady - to be called for each bucket but the last, when the arena is final from index `from` to its end
   */
  forwardBackward(batch: Batch, options?: { onReady?(from: number): void }): Promise<Outcome>
  /** Evaluates a batch with other parameters, followed by their running statistics. It leaves the arenas unchanged. */
  forward(batch: Batch, parameters: Float32Array): Promise<Outcome>
  /**
   * For an engine whose `optimizer` keeps the trainable parameters and its state on a device. This is called before each access to one of
   * those arenas on the host. The engine must bring the arena up to date, and copy it back to the device before it next uses it there.
   */
  toHost?(arena: 'parameters' | 'optimizer'): void
  /** Writes the trained model into an existing folder as `model.EXT`, with any further files as `model.EXT.*`. It returns their names. */
  export(folder: string, parameters: Float32Array, metadata: Record<string, string>): Promise<string[]>
  close(): void | Promise<void>
}

/** The job, the data and the device that an engine is opened for. */
export interface EngineContext {
  data: ModelContext['data'] & Pick<DatasetInfo, 'inputs' | 'labels'>
  spec: ModelContext['spec'] & Pick<JobSpec, 'optimizer'> & { seed: number | string }
  /** The folder with the files that {@link EngineDefinition.collect} returned. */
  folder: string
  /**
   * A trainer opens its engine with `train`, and must not have its thread blocked for long. The submitting node uses `check`. With
   * `simulate`, the engine may block the thread, and must keep its state in the arenas, which all simulated trainers take turns to use.
   */
  mode: 'train' | 'check' | 'simulate'
  /** The kind of device: `cpu`, `cuda` or `webgpu`. */
  provider: string
  /** The number of threads that a computation may use. */
  threads: number
  /** The number of gradient buckets that the strategy asks for. @default 1 */
  buckets?: number
  /** Whether the `parameters` arena can change during a computation. The engine must then compute with a copy. @default false */
  volatile?: boolean
  signal?: AbortSignal
}

/** An engine as a node registers it. A job selects it by its name. */
export interface EngineDefinition {
  name: string
  /** Reads the model's files on the submitting node, so that they travel with the job. `name` is the name to give the main file. */
  collect?(spec: EngineContext['spec'], name: string): Promise<ModelFile[]>
  /** @throws InvalidParametersError if the model does not fit the job's data or loss */
  open(context: EngineContext): Engine | Promise<Engine>
}
