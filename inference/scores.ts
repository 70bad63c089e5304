/** Interprets a model's scores as classes, probabilities or quantities. */
import { InvalidParametersError } from '../common/index.ts'
import type { DataBatch, DatasetInfo, TargetScaling } from '../datasets/index.ts'
import { sampleSize } from '../datasets/splits.ts'
import type { OnnxModel } from './onnx-model.ts'
import type { OutputTensor, ResultColumn } from './types.ts'

const LOSSES = ['softmax-ce', 'soft-ce', 'bce', 'mse', 'l1', 'huber'] as const

/** The shape of a model's scores, and the operator with which the model itself turns them into probabilities. */
export type ScoresInfo = { scores: { shape: number[] } } & Partial<Pick<OnnxModel, 'activation'>>

/** What a model's scores mean. It is plain data. */
export interface Interpretation {
  loss: (typeof LOSSES)[number]
  /**
   * - `classes`: there is one score per class, and the highest one wins
   * - `binary`: there is one score, for the second of two classes
   * - `multi-label`: each score decides about a label of its own
   * - `regression`: the scores are the predicted quantities
   */
  kind: 'classes' | 'binary' | 'multi-label' | 'regression'
  /** Whether the model's own output is probabilities. */
  activated: boolean
  classNames?: string[]
  /** For regression: the number by which the targets were divided for training. */
  scale?: number
  /** For a forecast, in place of `scale`: how each target was centred and scaled for training. */
  scaling?: TargetScaling
}

/**
 * @param data - the dataset, or the model's description
 * @param given - the loss that the model was trained with; by default it follows from the model's output and the labels
 * @throws InvalidParametersError if the loss is unknown
 */
export function interpret(
  model: ScoresInfo,
  data: Partial<Pick<DatasetInfo, 'targets' | 'labels' | 'classNames' | 'preprocessing'>>,
  given?: string
): Interpretation {
  const single = model.scores.shape.length > 0 && sampleSize(model.scores.shape.slice(1)) === 1
  const usual = model.activation === 'Sigmoid' ? 'bce' : data.targets || single ? 'mse' : 'softmax-ce'
  // A model that computes its own loss has no known activation either.
  const loss = LOSSES.find(name => name === (given === undefined || given.startsWith('output:') ? usual : given))
  if (loss === undefined) throw new InvalidParametersError(`unknown loss '${given}'; choose one of ${LOSSES.join(', ')}`)
  const hasOneClass = !data.targets && sampleSize(data.labels?.shape ?? []) === 1 && !single
  const other = loss === 'bce' ? (single ? 'binary' : 'multi-label') : 'regression'
  const softmax = loss.startsWith('soft')
  return {
    loss,
    kind: softmax || hasOneClass ? 'classes' : other,
    activated: model.activation === (softmax ? 'Softmax' : 'Sigmoid'),
    ...targetScale(data),
    ...(data.classNames && { classNames: data.classNames })
  }
}

/** Returns how the regression targets in a dataset's batches have been scaled. */
export function targetScale({ preprocessing }: Pick<DatasetInfo, 'preprocessing'>): Pick<Interpretation, 'scale' | 'scaling'> {
  const { scale = 1, centers, scales } = (preprocessing?.label.settings ?? {}) as { scale?: number } & Partial<TargetScaling>
  if (centers !== undefined && scales !== undefined) return { scaling: { centers, scales } }
  return scale === 1 ? {} : { scale }
}

export function scalingOf({ scale, scaling }: Pick<Interpretation, 'scale' | 'scaling'>): TargetScaling | undefined {
  return scaling ?? (scale === undefined ? undefined : { centers: [0], scales: [scale] })
}

/** Converts scaled targets or predictions to the units of the data. */
export function unscaled(values: Float32Array, scaling: TargetScaling | undefined): Float32Array {
  if (scaling === undefined) return values
  const { centers, scales } = scaling
  return values.map((value, i) => value * scales[i % scales.length]! + centers[i % scales.length]!)
}

export function floatsOf({ data }: OutputTensor): Float32Array {
  return data instanceof Float32Array ? data : Float32Array.from(data as ArrayLike<number>, Number)
}

/** Returns the scores with the classes of each position next to each other. The class axis is the same as in training. */
export function classRows(output: OutputTensor): { rows: Float32Array; classes: number; positions: number } {
  const { shape } = output
  const values = floatsOf(output)
  const classes = shape[shape.length === 3 ? 2 : 1] ?? 1
  const positions = sampleSize(shape.slice(1)) / classes
  if (shape.length < 4 || positions === 1) return { rows: values, classes, positions }
  const rows = new Float32Array(values.length)
  for (let i = 0; i < values.length; i++) {
    const within = i % (classes * positions)
    rows[i - within + (within % positions) * classes + Math.floor(within / positions)] = values[i]!
  }
  return { rows, classes, positions }
}

/** Returns the index of the first highest value among `count` values from `start`, relative to `start`. */
export function argmax(values: ArrayLike<number>, start: number, count: number): number {
  let best = 0
  for (let i = 1; i < count; i++) if (values[start + i]! > values[start + best]!) best = i
  return best
}

export function logSumExp(values: Float32Array, start: number, count: number): number {
  const max = values[start + argmax(values, start, count)]!
  let sum = 0
  for (let i = 0; i < count; i++) sum += Math.exp(values[start + i]! - max)
  return max + Math.log(sum)
}

/**
 * Returns the columns `prediction` and `scores` for a model's own output. The scores of a classifier are probabilities, one per class.
 */
export function predictionsOf(output: OutputTensor, interpretation: Interpretation): [ResultColumn, ResultColumn] {
  const { kind, loss, activated, classNames } = interpretation
  const count = output.shape[0] ?? 1
  const scores = (values: Float32Array): ResultColumn => ({ name: 'scores', type: 'float', width: values.length / count, values })
  const squashed = (values: Float32Array) => (loss === 'bce' && !activated ? values.map(x => 1 / (1 + Math.exp(-x))) : values)
  if (kind === 'classes') {
    const { rows, classes } = classRows(output)
    const predicted = Int32Array.from({ length: rows.length / classes }, (_, row) => argmax(rows, row * classes, classes))
    const probabilities = loss.startsWith('soft') && !activated ? softmax(rows, classes) : squashed(rows)
    return [classColumn('prediction', predicted, count, classNames), scores(probabilities)]
  }
  const scaling = scalingOf(interpretation)
  const values = scaling === undefined ? squashed(floatsOf(output)) : unscaled(floatsOf(output), scaling)
  if (kind === 'regression') return [{ name: 'prediction', type: 'float', ...widthOf(values, count), values }, scores(values)]
  const decisions = Int32Array.from(values, p => Number(p > 0.5))
  if (kind === 'multi-label') return [classColumn('prediction', decisions, count), scores(values)]
  const both = Float32Array.from({ length: 2 * count }, (_, i) => (i % 2 === 1 ? values[i >> 1]! : 1 - values[i >> 1]!))
  return [classColumn('prediction', decisions, count, classNames), scores(both)]
}

/**
 * Returns the columns that `--keep` copies from a batch.
 *
 * @throws InvalidParametersError if the data has no columns, or if one has the name of a result
 */
export function keptColumns({ kept }: DataBatch, keep: string[] = []): ResultColumn[] {
  if (keep.length === 0) return []
  if (kept === undefined) throw new InvalidParametersError('--keep copies the columns of a table, but this data has none; remove the flag')
  const clash = kept.find(({ name }) => name === 'prediction' || name === 'scores')
  if (clash !== undefined) throw new InvalidParametersError(`the output would have two columns called '${clash.name}'; rename the data's`)
  return kept.map(column => ({ ...column, isKept: true }))
}

/** Returns the id and the kept columns. A kept column that is called `id` replaces the id. */
export function withId(id: ResultColumn, kept: ResultColumn[]): ResultColumn[] {
  return kept.some(({ name }) => name === 'id') ? kept : [id, ...kept]
}

/** Returns a column of classes. A sample with one class gets its name, which is a number if all classes are named by numbers. */
export function classColumn(name: string, indices: Int32Array, count: number, classNames?: string[]): ResultColumn {
  if (indices.length !== count) return { name, type: 'integer', width: indices.length / count, values: indices }
  const numeric = classNames?.every(text => /^(0|-?[1-9]\d{0,14})$/.test(text)) ?? true
  const names = Array.from(indices, index => (index < 0 ? null : (classNames?.[index] ?? String(index))))
  return numeric ? { name, type: 'integer', values: names.map(text => text && Number(text)) } : { name, type: 'string', values: names }
}

/** Returns the `width` of a column that is a list only if a row has several values. */
export function widthOf(values: ArrayLike<number>, count: number): { width?: number } {
  return values.length === count ? {} : { width: values.length / count }
}

function softmax(rows: Float32Array, classes: number): Float32Array {
  const probabilities = new Float32Array(rows.length)
  for (let start = 0; start < rows.length; start += classes) {
    const normalizer = logSumExp(rows, start, classes)
    for (let i = start; i < start + classes; i++) probabilities[i] = Math.exp(rows[i]! - normalizer)
  }
  return probabilities
}
