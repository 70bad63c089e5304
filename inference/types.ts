// The public types of inference. This file has only type imports, so that commands which only talk to a node start quickly.
import type { AnyJobStatus, CommonSpec } from '../jobs/index.ts'

/** Describes an inference job. */
export interface InferenceSpec extends CommonSpec {
  kind: 'inference'
  task: 'test' | 'predict' | 'features'
  /** The path of a run folder, an ONNX file or a Caffe net on the submitting node. The model is copied to the other nodes. */
  model: string
  /** The path of the `.caffemodel` file of a Caffe net. */
  weights?: string
  /** For a PyTorch run: `run` for the packages that it was trained with, or a value of a training job's option. @default each node's own */
  requirements?: string
  /** The URI of the data. @default the data that the model was trained on */
  data?: string
  /** @default test if the data has a test split, otherwise train */
  split?: 'train' | 'test'
  /** For `features`: the layers whose outputs are extracted. */
  layers?: string[]
  /** For `predict`: the columns of the data that are copied to the results. One that is called `id` replaces the row number. */
  keep?: string[]
  /** The loss that the model was trained with, which determines how its output is interpreted. @default the one in its description */
  loss?: string
  /** The number of samples that a device computes at a time. @default up to 256, depending on the size of a sample */
  batch?: number
  /**
   * For a PyTorch run: each device keeps at most one in this many bytes of the weights, and reads the others when a layer needs them. With
   * `auto`, it keeps what fits into half of its free memory. @default the run's own `shard` or `pipeline`
   */
  shard?: number | 'auto'
  /** It has the same effect as `shard`. */
  pipeline?: number
  /** For `test`: the k of the top-k accuracy. @default 5 */
  topK?: number
  /** Whether the submitting node serves the local files of `data` to the other nodes while the job runs. @default false */
  shareData?: boolean
}

/** Whether a status belongs to an inference job. Such a job has processed `samples` of its `epochSize` samples. */
export function isInferenceJob<Status extends AnyJobStatus>(status: Status): status is Status & { spec: InferenceSpec } {
  return status.kind === 'inference'
}

/** One column of a {@link ResultBatch}. */
export interface ResultColumn {
  name: string
  /** The number of values in each row. It is absent if a row has a single value rather than a list. */
  width?: number
  /** The values, row after row. `null` stands for a missing label. */
  values: (string | number | null)[] | Float32Array | Float64Array | Int32Array
  /** A `float` has 32 bits, and a `double` has 64. */
  type: 'string' | 'integer' | 'float' | 'double'
  /** Whether the column was copied from the data. */
  isKept?: boolean
}

/** Consecutive rows of a job's results. */
export interface ResultBatch {
  count: number
  columns: ResultColumn[]
  /** One line for each sample that has no row because it could not be read and `skip-bad` is set. */
  skipped?: string[]
}

/** A tensor with any numeric element type. Its first axis is the batch. */
export interface InputTensor {
  data: ArrayLike<number> | ArrayLike<bigint>
  shape: readonly number[]
}

/** A tensor that a model has computed. Its first axis is the batch. */
export interface OutputTensor {
  /** The element type, with ONNX Runtime's name for it, such as `float32` or `int64`. */
  type: string
  data: ArrayLike<number> | ArrayLike<bigint>
  shape: number[]
}

/** An input or output of a model. The shape includes the batch, and a size of −1 is dynamic. */
export interface TensorInfo {
  name: string
  type: string
  shape: number[]
}

/** The metrics of one class. */
export interface ClassReport {
  name: string
  precision: number
  recall: number
  f1: number
  /** The number of labels of this class. */
  support: number
}

/** A sample that a classifier has predicted wrongly. */
export interface Mistake {
  /** The sample's id, as in the results of `mesh predict`. */
  id: string | number
  /** The indices of its class and of the predicted one in {@link TestReport.classes}. */
  label: number
  prediction: number
  loss: number
}

/** The result of a test. Each metric is present only for the kinds of model that it applies to. */
export interface TestReport {
  /** The number of samples that were tested. */
  samples: number
  /** The mean of the model's loss. */
  loss: number
  accuracy?: number
  /** The fraction of labels that are among the `k` highest scores. It is present if there are more than `k` classes. */
  topK?: { k: number; accuracy: number }
  /** The area under the ROC curve, for two classes. */
  auc?: number
  /** At most 201 points of the ROC curve, each with its false and its true positive rate. The second class is the positive one. */
  roc?: [number, number][]
  /** The exponential of the loss, for a model that predicts a sequence of tokens. */
  perplexity?: number
  classes?: ClassReport[]
  /** The unweighted means over the classes that occur as a label or a prediction. */
  macro?: Pick<ClassReport, 'precision' | 'recall' | 'f1'>
  /** The means over the classes, weighted by their support. */
  weighted?: Pick<ClassReport, 'precision' | 'recall' | 'f1'>
  /** `confusion[label][prediction]` is a number of labels. It is absent above 1,000 classes. */
  confusion?: number[][]
  /** The 100 wrongly predicted samples with the highest loss, if each sample has one class. */
  mistakes?: Mistake[]
  mae?: number
  rmse?: number
  r2?: number
  /** For a forecast: the errors of repeating the last value. */
  baseline?: { mae: number; rmse: number }
  /** For a forecast with a season: the errors of repeating the values of `season` rows earlier. */
  seasonalBaseline?: { season: number; mae: number; rmse: number }
}

/** The files that say what the model of a script takes. See pretrained-run.ts. */
export const PRETRAINED_SETTINGS = /^pretrained\/(config|tokenizer|tokenizer_config|preprocessor_config)\.json$/
