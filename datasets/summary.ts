import { audioInputs } from './encodings/audio.ts'
import { audioOptions } from './encodings/audio-settings.ts'
import type { TableColumn } from './encodings/table.ts'
import { tableColumns } from './records/plan-cleaning.ts'
import type { DataOrigin, Dataset, DatasetInfo, Split, TensorSpec } from './types.ts'

/** A summary lists at most this many class names. */
const MAX_CLASS_NAMES = 1000
/** Statistics are computed from at most this many samples of a split, and from at most this many values. */
const MAX_SAMPLES = 100_000
const MAX_VALUES = 2 ** 26
const BATCH_VALUES = 2 ** 21
const MAX_BATCH = 256

/** What was found in a dataset, as JSON. */
export interface DataSummary {
  uri: string
  format: string
  samples: { train: number; test: number }
  inputs: TensorSpec[]
  labels: TensorSpec
  /** The number of classes, or of regression targets per sample. */
  classes: number
  targets: boolean
  classNames?: string[]
  /** The columns that the labels are read from, if the data has columns. */
  labelColumns?: string[]
  /** For a folder or a pattern: the files that were read. */
  origin?: DataOrigin
  /** Set if columns of a table are shifted and scaled before the model receives them. */
  standardized?: true
  /** For each input that is a sound: the options that give its settings, as in `features=log-mel sample-rate=16000 …`. */
  audio?: string[]
}

export interface ValueRange {
  min: number
  max: number
  mean: number
}

/** The values of a split as a model receives them. */
export interface SplitStatistics {
  /** The number of samples that were read. They are spread over the whole split. */
  samples: number
  inputs: Record<string, ValueRange>
  /** The range of the regression targets. */
  targets?: ValueRange
  /** The number of labels of each class that occurs, by class index. */
  classCounts?: Record<number, number>
}

export function summarize(dataset: DatasetInfo): DataSummary {
  const { uri, format, inputs, labels, classes, classNames, preprocessing, fingerprint } = dataset
  const audio = audioInputs(preprocessing).map(settings => audioOptions(settings).join(' '))
  return {
    uri,
    format,
    samples: { train: fingerprint.count, test: fingerprint.testCount },
    inputs,
    labels,
    classes,
    targets: dataset.targets === true,
    ...(classNames && { classNames: classNames.slice(0, MAX_CLASS_NAMES) }),
    ...(preprocessing?.label.fields.length && { labelColumns: preprocessing.label.fields }),
    ...(dataset.origin && { origin: dataset.origin }),
    ...(tableColumns(preprocessing?.inputs ?? []).some(isStandardized) && { standardized: true }),
    ...(audio.length > 0 && { audio })
  }
}

/** Returns whether a column's numbers are shifted or scaled. */
export function isStandardized(column: TableColumn): boolean {
  return column.kind !== 'category' && ([column.mean].flat().some(mean => mean !== 0) || [column.std].flat().some(std => std !== 1))
}

/** Computes value ranges and class counts from a split, or from a random sample of a large one. */
export async function measureSplit(dataset: Dataset, split: Split, options: { signal?: AbortSignal } = {}): Promise<SplitStatistics> {
  const size = dataset.shape.reduce((a, b) => a * b, 1)
  const samples = Math.min(split.count, MAX_SAMPLES, Math.ceil(MAX_VALUES / size))
  // The start of an epoch's order is a random sample that is cheap to read, even from a source with blocks.
  const ids = split.order(0, 0).slice(0, samples).sort()
  const step = Math.min(MAX_BATCH, Math.ceil(BATCH_VALUES / size))
  const inputs = new Map(dataset.inputs.map(({ name }) => [name, new RangeMeter()]))
  const targets = new RangeMeter()
  const classCounts: Record<number, number> = {}
  for (let start = 0; start < samples; start += step) {
    const batch = await split.load(ids.subarray(start, start + step), options)
    for (const [name, meter] of inputs) meter.add(batch.inputs[name]!.data)
    if (dataset.targets) targets.add(batch.labels.data)
    else for (const label of batch.labels.data) if (label >= 0) classCounts[label] = (classCounts[label] ?? 0) + 1
  }
  return {
    samples,
    inputs: Object.fromEntries([...inputs].map(([name, meter]) => [name, meter.range])),
    ...(dataset.targets ? { targets: targets.range } : { classCounts })
  }
}

class RangeMeter {
  #min = Number.POSITIVE_INFINITY
  #max = Number.NEGATIVE_INFINITY
  #sum = 0
  #count = 0

  add(values: Float32Array | Int32Array): void {
    for (let i = 0; i < values.length; i++) {
      const value = values[i]!
      if (value < this.#min) this.#min = value
      if (value > this.#max) this.#max = value
      this.#sum += value
    }
    this.#count += values.length
  }

  get range(): ValueRange {
    return { min: this.#min, max: this.#max, mean: this.#sum / this.#count }
  }
}
