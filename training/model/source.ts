import type { DatasetInfo, Fingerprint, Scaling, Split, Tensor, TensorSpec } from '../../datasets/index.ts'
import type { Graph, NamedWeights, TrainingGraph } from '../../models/index.ts'
import type { JobSpec } from '../spec/index.ts'

/** The dataset that a model is trained on. Without `inputs`, it has one float32 input of the shape `shape`. */
export interface ModelData
  extends Pick<Fingerprint, 'shape' | 'classes' | 'positions' | 'targets'>,
    Partial<Pick<DatasetInfo, 'inputs' | 'labels'>> {
  /** How the first input's values were derived from bytes. */
  scaling?: Scaling
  /** While a new job is submitted: what the data scales, and whether the user has exempted some columns. */
  scaled?: { kind: 'table' | 'image'; isPartly: boolean }
  /** The training split, if the dataset is open. */
  train?: Pick<Split, 'count' | 'load'>
}

/** The job settings, dataset and hardware that a model is opened for. */
export interface ModelContext {
  spec: Pick<JobSpec, 'engine' | 'model' | 'loss' | 'ignoreLabel' | 'labelSmoothing'> &
    Pick<JobSpec, 'weights' | 'freeze' | 'replaceHead' | 'lora' | 'loraAlpha' | 'loraTargets'> &
    Pick<JobSpec, 'precision' | 'deterministic' | 'syncBatchNorm' | 'threads'>
  data: ModelData
  /** The tensors of `spec.weights` if that is a safetensors file. `openModel` reads them. */
  weights?: NamedWeights
  /** The channels per block in ONNX Runtime's layout on the target machine. The default gives a graph for any machine. @default 1 */
  block?: number
  /** See `TrainingOptions.cpu`. */
  cpu?: { threads: number; nativeOperators: boolean }
  /** Whether the graph will run on an execution provider other than the CPU. @default false */
  portable?: boolean
  /** Whether that provider is CUDA. @default false */
  cuda?: boolean
  /** The maximum number of gradient buckets (stages) in the training graph, which may depend on its parameters. @default 1 */
  stages?: number | ((parameters: number) => number)
}

/** A model ready to be trained. */
export interface OpenedModel {
  /** Returns snapshot files in the model's own format, which are saved with a checkpoint. */
  snapshot?(state: TrainedState): SnapshotFile[]
  /**
   * Reads a snapshot in the model's own format.
   *
   * @throws InvalidParametersError, MalformedError naming the file
   */
  restore?(path: string, options: { signal?: AbortSignal }): Promise<RestoredState>
  /** The graph that is exported to `model.onnx` at the end of the run. */
  graph: Graph
  training: TrainingGraph
  /** The dataset's tensor for each of `training.inputs.named`. */
  sources: TensorSpec[]
  /** The only batch size that the graphs take, if they do not take any. */
  fixedBatch?: number | undefined
  /** Converts the labels of a batch to those of the training graph. */
  encodeLabels(labels: Tensor): Tensor
  /** What the user should know about how the data reaches the model, one sentence each. They are shown when the job is submitted. */
  notes?: string[]
  /** Sentences that say what is trained. They are shown when the job is submitted, and unlike `notes` they are not warnings. */
  summary?: string[]
}

/** The current state of a run, for {@link OpenedModel.snapshot}. */
export interface TrainedState {
  step: number
  /** Returns the values of a parameter or running statistic, or undefined for a frozen parameter. */
  value(name: string): Float32Array | undefined
  /**
   * One function for each per-parameter buffer of the optimizer, in order. It returns a parameter's slice of the buffer, or undefined for
   * a running statistic or a frozen parameter. Momentum includes the learning rate, as in Caffe.
   */
  optimizer: ((name: string) => Float32Array | undefined)[]
}

/** The contents of a snapshot, from {@link OpenedModel.restore}. */
export interface RestoredState {
  step: number
  /** Returns the values of a parameter or running statistic, or undefined if the snapshot has none. */
  value(name: string): Float32Array | undefined
  /** One function for each per-parameter buffer of the optimizer. It returns a parameter's slice of the buffer. */
  optimizer: ((name: string) => Float32Array)[]
}

/** A file whose content is the concatenation of `parts`. */
export interface SnapshotFile {
  name: string
  parts: Uint8Array[]
}

/** A model file that is stored with a job. */
export interface ModelFile {
  /** A name of letters, digits, `_`, `.` and `-` that is unique among the model's files. */
  name: string
  content: Uint8Array
}

/** The job's settings that decide which model files it needs. `weights` is the path of a file in the source's own format. */
export interface CollectOptions extends Pick<JobSpec, 'weights' | 'resume' | 'freeze'> {
  /** The patterns with which the job selects parameters by name. */
  patterns?: string[]
  /** Only checks the files, which a source may put off until the job is submitted if they are large. */
  checkOnly?: boolean
  signal?: AbortSignal
}

export interface OpenModelOptions {
  /** Asks for checks that are too slow to repeat on every trainer. */
  verify?: boolean
  signal?: AbortSignal
}

/** The loader for one type of model file. */
export interface ModelSource {
  /** The file extension, such as `.onnx`. */
  readonly ending: string
  /** Whether initial weights can be given in a separate file of the source's own format. */
  readonly takesWeights?: boolean
  /**
   * Reads all the model files that the job needs. This runs on the submitting machine.
   *
   * @param path - the file that the user specified
   * @param name - the name of that file in the job; it is the first file of the result
   * @throws InvalidParametersError, MalformedError, TooLargeError naming the file
   */
  collect(path: string, name: string, options: CollectOptions): Promise<ModelFile[]>
  /** Returns the training settings in the file that the user specified. The user's own settings take precedence. */
  settings?(path: string): Promise<Partial<JobSpec>>
  /** Returns the dataset that the file refers to, which is used if the user specifies none. @throws NotFoundError if it is missing */
  data?(path: string): Promise<string | undefined>
  /** Returns one line for each setting of the file that is ignored or replaced. `data` is the dataset that the job trains on. */
  notes?(path: string, data?: string): Promise<string[]>
  /**
   * Opens the files that {@link ModelSource.collect} returned. This can run on any node.
   *
   * @param path - the first file; the others are in the same folder
   * @throws InvalidParametersError when the model does not fit the data or the loss
   */
  open(path: string, context: ModelContext, options: OpenModelOptions): Promise<OpenedModel>
}
