import type { StorageOptions } from './storage/types.ts'

/** The conversion from bytes to floats: value = (byte − mean[channel]) · scale, computed in float64 and rounded once to float32. */
export interface Scaling {
  /** The mean of each channel, on the byte scale of 0 to 255. */
  mean: number[]
  scale: number
}

/** The name, type and per-sample shape of a batch's tensor. A size of −1 varies between batches, and is padded to the longest sample. */
export interface TensorSpec {
  name: string
  type: 'float32' | 'int32'
  shape: number[]
  /** The value that pads a size of −1. @default 0 */
  padding?: number
  /** For token ids: the size of the vocabulary, if it is known. */
  vocabulary?: number
}

/** A tensor whose first axis is the batch. It is the only user of its buffer, which can therefore be transferred to another thread. */
export interface Tensor {
  data: Float32Array<ArrayBuffer> | Int32Array<ArrayBuffer>
  shape: number[]
}

export interface DataBatch {
  count: number
  /** The ids of the samples within their split. */
  ids: Uint32Array
  /** One tensor for each of {@link DatasetInfo.inputs}. */
  inputs: Record<string, Tensor>
  /** Class indices as int32, where a negative label is ignored, or regression targets as float32. */
  labels: Tensor
  /** One line for each sample that could not be decoded and was given ignored labels because of `skip-bad`. */
  skipped?: string[]
  /** The columns that {@link OpenOptions.keep} names. */
  kept?: KeptColumn[]
  /** For a forecast: the values that repeating each window's last targets would predict, in the layout of `labels`. */
  baseline?: Float32Array
  /** For a forecast with a season, outside training: the values that repeating the targets of `season` rows earlier would predict. */
  seasonalBaseline?: { season: number; values: Float32Array }
}

/** The values of a column for the samples of a batch. A missing value is null. */
export interface KeptColumn {
  name: string
  type: 'string' | 'integer' | 'double'
  values: (string | number | null)[]
}

/** Identifies a pass over the training data. Random transforms are drawn from the seed, the epoch and the sample id. */
export interface TrainingPass {
  seed: number | string
  epoch: number
}

/** A split whose samples are available without waiting. Samples are addressed by id, with 0 ≤ id < `count`. */
export interface BasicSplit {
  /** The number of samples. */
  readonly count: number
  /**
   * Writes sample `ids[i]` to `into` at offset `i·size`, as float32 in CHW order, and writes its class to `labels[i]`. For text, a sample
   * is a sequence of tokens, and its labels are the next token at each position. For regression, `labels` receives the float32 bit patterns
   * of the targets.
   *
   * @throws InvalidParametersError if an id is out of range or a buffer is too small; the contents of the buffers are then undefined
   */
  read(ids: ArrayLike<number>, into: Float32Array, labels: Int32Array): void
}

export interface LoadOptions {
  /** Applies the random transforms of this pass. Without it, only the deterministic ones are applied. */
  training?: TrainingPass | undefined
  signal?: AbortSignal | undefined
}

/** The blocks of a split that cannot be read in random order. They hold consecutive sample ids. */
export interface BlockLayout {
  /** The number of samples in each block. */
  sizes: number[]
  /** The number of blocks whose samples are shuffled together. */
  perWindow: number
}

/** The training or test split of a dataset. An absent test split has a `count` of 0. */
export interface Split extends BasicSplit {
  /** Reads and decodes samples. Prefer this to `read`, which blocks the thread and supports only one input of fixed shape. */
  load(ids: ArrayLike<number>, options?: LoadOptions): Promise<DataBatch>
  /** Returns the sample id at each position of an epoch, as a job with this seed trains on them. */
  order(seed: number | string, epoch: number): Uint32Array
  /** Returns the ids by which users know samples: the path of an image file, or else the row number in the data, counted from 0. */
  ids(indices: ArrayLike<number>): Promise<(string | number)[]>
}

/** Nodes compare fingerprints before they train on the same URI. Equal fingerprints mean equal samples. */
export interface Fingerprint {
  /** The number of training samples. */
  count: number
  /** The number of test samples. */
  testCount: number
  /** The shape of one sample. */
  shape: number[]
  classes: number
  /** The number of labels per sample, if there is more than one. */
  positions?: number
  /** Whether the labels are regression targets rather than classes. */
  targets?: boolean
  /**
   * A SHA-256 hash in hexadecimal. For a dataset in files, it covers the files' names, sizes, ETags and a sample of their bytes. For a
   * synthetic dataset, it covers the parameters and the first samples of each split, which detects a machine that generates different data.
   */
  digest: string
}

/** Says what the files of a dataset contain. Checkpoints and models store it, so that a file that changes later can be named. */
export interface DataContents {
  /** The size and a hash of each file, or of each folder if there are many files. A folder's name ends with a slash. */
  parts: { name: string; size: number; digest: string }[]
  /** Identifies the way in which files were grouped into parts. */
  grouping: number
  /** Whether the hashes cover all bytes, rather than a sample. */
  isComplete: boolean
  /** Whether the test split is taken from the training data, so that a change in the files moves samples between the splits. */
  isHeldOut: boolean
  /** Whether the run has been resumed with another held-out test split, which may contain its earlier training samples. */
  isResplit?: boolean | undefined
  /** A hash of the splits and the preprocessing. */
  layout?: string | undefined
}

/** The shapes and classes of a dataset's samples. */
export interface SampleLayout {
  /** The canonical URI, with paths as the user wrote them. Any node that can reach the same files can reopen the dataset from it. */
  readonly uri: string
  /** The shape of the first input: `[channels, height, width]` for images, `[length]` for text, and `[features]` for tables. */
  readonly shape: number[]
  /** The number of classes. For text, this is the vocabulary size. For regression, it is the number of targets per sample. */
  readonly classes: number
  /** The number of labels per sample, if there is more than one. Text has one label per position. */
  readonly positions?: number
  /** Whether the labels are regression targets rather than classes. */
  readonly targets?: boolean
  readonly fingerprint: Fingerprint
  /** It is absent for built-in datasets, and for new data that is read for a trained model. */
  readonly contents?: DataContents
  /** How bytes were converted to floats. It is undefined if the values are not scaled bytes. */
  readonly scaling?: Scaling
  /** Whether the channels of images are blue, green, red. With the standard preset, only the settings in `preprocessing` say so. */
  readonly bgr?: boolean
  /** The name of each class, or the text of each token, if the data has names. */
  readonly classNames?: string[]
  /** What was skipped, guessed or reinterpreted, one sentence each. */
  readonly notes?: string[]
}

/** A dataset that is generated or held in memory. It has one float32 input. */
export interface BasicDataset extends SampleLayout {
  readonly train: BasicSplit
  readonly test: BasicSplit
  close?(): Promise<void>
}

/** Everything that is known about an open dataset, as plain data. The sample counts are in `fingerprint`. */
export interface DatasetInfo extends SampleLayout {
  /** The name of the file format or of the built-in dataset. */
  readonly format: string
  /** The input tensors of each batch. `shape` and `positions` give the limit of any size that is −1 here or in `labels`. */
  readonly inputs: TensorSpec[]
  readonly labels: TensorSpec
  /** Whether the samples have labels. If not, a batch's labels are all −1, or 0 for regression. */
  readonly labelled: boolean
  /** How records become tensors. Applying it to new records gives the inputs that a model trained on this dataset expects. */
  readonly preprocessing?: Preprocessing
  /** For a folder or a pattern: the files that were read. */
  readonly origin?: DataOrigin
  /** Whether the data is built in or has the classic preset, with no further options. It then has one input of fixed shape and no random transforms. */
  readonly portable: boolean
}

/** Says which files were joined into each split, by their number and the first few names. */
export interface DataOrigin {
  train: { count: number; first: string[] }
  /** It is absent unless the test split has files of its own. */
  test?: { count: number; first: string[] }
  /** Where the labels come from, if not from the files of the samples. */
  labels?: string
}

/** The settings that convert records to tensors. They are derived from the training split and can be stored as JSON. */
export interface Preprocessing {
  inputs: { encoding: string; name: string; fields: string[]; settings: unknown }[]
  label: { fields: string[]; settings: unknown }
  /** For plain text that was cut into subwords: the text of the tokenizer.json. */
  tokenizer?: string
  /** For tables: what their cells mean. A stored description may lack it; see `cleaningOf`. */
  cleaning?: Cleaning
  /** For a time series: how rows become samples. The inputs and the label then describe one row. */
  windows?: Windows
}

/** Says how the rows of a table become the windows of a time series. */
export interface Windows {
  /** The number of consecutive rows that the model sees. */
  length: number
  /** The number of following rows whose labels it forecasts. Without it, a window has the label of its last row. */
  horizon?: number
  /** The column that orders the rows. @default the order in the data */
  time?: string
  /** The column that tells several series apart. */
  series?: string
  /** Whether a gap in the times ends a window. @default false */
  splitsAtGaps?: boolean
  /** The times of the training data. A model without them gets the rows as it did in training. */
  axis?: TimeAxis
  /** The number of rows after which the targets repeat, for the seasonal baseline. */
  season?: number
}

/** Says how a column writes its times. */
export interface TimeSpelling {
  /** It is `date`, `clock` for times of day and durations, `number`, or the pattern of a number that spells a date, such as `yyyymmdd`. */
  form: string
  /** How dates such as 03/04/2024 are read. */
  dateOrder?: 'dmy' | 'mdy' | 'ymd' | undefined
  /** Set if numbers that are stored as text have a decimal comma. */
  decimal?: ','
}

/** Describes the times of a series. */
export interface TimeAxis extends TimeSpelling {
  /** The usual interval between two rows, if most have the same. It is in seconds, unless the form is `number`. */
  step?: number
}

/** Says what the cells of a table mean, so that a row gives the same tensor in every format. */
export interface Cleaning {
  /** The texts that stand for a missing value, unless they are categories of their column. */
  missing: string[]
  /** The decimal mark of numbers that are written as text, if an option set it. */
  decimal?: '.' | ','
  /** The columns that were written with a decimal comma, or that held the indices of named classes. */
  columns: { name: string; decimal?: '.' | ',' | undefined; classNames?: string[] }[]
}

/** What a format needs to know if its data is read for a trained model. */
export interface InferenceHints {
  labelsOptional?: boolean
  /** Whether the files differ from the model's training data, so that none of their samples should be held out. */
  newData?: boolean
  /** Whether every tenth image is held out before the option `validation` applies, as it was in training with the classic preset. */
  alwaysHoldsOutTenth?: boolean
  /** The model's class names, if the labels are matched with them. */
  modelClasses?: string[] | undefined
  /** The text of the model's tokenizer.json. It replaces the option `tokenizer`. */
  tokenizerJson?: string | undefined
}

/** Says how the data of a trained model was read, so that new data can be read in the same way. It is stored as JSON. */
export interface ModelDescription {
  version: number
  /** The URI of the training data. */
  data: string
  inputs: TensorSpec[]
  labels: TensorSpec
  /** The number of classes or tokens, or of targets per sample. */
  classes: number
  /** Whether the model predicts regression targets rather than classes. */
  targets?: boolean
  /** The name of each class, or the text of each token. */
  classNames?: string[]
  preprocessing: Preprocessing
  /** The files of the training data. A stored description may lack them. */
  contents?: DataContents
  /** The name of the loss that the model was trained with. */
  loss?: string
}

/** An open dataset. */
export interface Dataset extends DatasetInfo {
  readonly train: Split
  readonly test: Split
  /** Returns whether `digest` belongs to this data. It also recognizes the classic digests that runs have stored, for which it may need to read all files. */
  matches(digest: string): Promise<boolean>
  /** Releases the dataset's files, connections and threads. */
  close(): Promise<void>
}

/** Where a node may read data, and where it caches indexes, downloaded blocks and decoded images. */
export type DataFolders = StorageOptions

/** Options of `openDataset`. */
export interface OpenOptions extends DataFolders {
  /** The size of a split, in bytes of decoded images, at which `cache` starts to be used. @default 512 MiB */
  storedFrom?: number
  /** The seed of a synthetic dataset whose URI does not specify one. It is independent of the job's seed. @default 0 */
  seed?: number
  /**
   * What is known about the model. It settles what the data leaves open, such as whether whole numbers are classes or quantities. The
   * outcome is added to the dataset's `uri`.
   */
  model?: { loss?: string | undefined; channelsFirst?: boolean }
  /**
   * Reads the data as this model's training data was read. Labels are optional, and an image file is a dataset of one sample. Data that has
   * only one split is returned as `train`.
   */
  describedBy?: ModelDescription | undefined
  /**
   * With `describedBy`, says how labels are read: `described` matches them with the model's classes, `own` keeps the classes that the data
   * has, and `none` ignores them.
   *
   * @default 'described'
   */
  labels?: 'described' | 'own' | 'none'
  /** The inputs of a model that is fine-tuned. A table that has the columns of such an input is encoded with that input's settings. */
  pretrainedInputs?: Preprocessing['inputs'] | undefined
  /** The columns of numbers or text that each batch carries in `kept`. An entry may list several, with commas between them. */
  keep?: string[] | undefined
  /** Whether a run has stored the URI. Without the option `table-rules`, the data is then read with table rules 1. @default false */
  isStoredUri?: boolean
  /** Refuses data with more clips than this, or with a higher rate in hertz, before any sound is decoded. */
  soundLimits?: { clips: number; sampleRate: number } | undefined
  /** Accepts data without labels, and single image files, also without `describedBy`. */
  labelsOptional?: boolean
  /** Whether only a few samples will be read. A synthetic dataset then generates those and not all. @default false */
  readsFewSamples?: boolean
  signal?: AbortSignal
  /** Called periodically with the number of samples that are ready and the total number. */
  onProgress?(done: number, total: number): void
}
