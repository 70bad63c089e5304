/**
 * The metrics of a test. A worker reduces each batch to a few numbers per label with {@link measure}, and the reader of the job's results
 * sums them in a {@link TestTally}. The definitions are those of scikit-learn, with 0 for a precision or recall that is undefined.
 */
import { InvalidParametersError } from '../common/index.ts'
import type { DataBatch, Tensor } from '../datasets/index.ts'
import { rocOf } from './roc.ts'
import { argmax, classRows, floatsOf, type Interpretation, logSumExp, scalingOf } from './scores.ts'
import type { ClassReport, Mistake, OutputTensor, ResultBatch, ResultColumn, TestReport } from './types.ts'

const MAX_CONFUSION_CLASSES = 1000
const MAX_MISTAKES = 100

/** The losses that compare each score with a target of its own. */
const ELEMENT_LOSSES: Partial<Record<Interpretation['loss'], (score: number, target: number) => number>> = {
  mse: (x, t) => (x - t) ** 2,
  l1: (x, t) => Math.abs(x - t),
  huber: (x, t) => (Math.abs(x - t) <= 1 ? (x - t) ** 2 / 2 : Math.abs(x - t) - 0.5),
  bce: (x, t) => Math.max(x, 0) + Math.log1p(Math.exp(-Math.abs(x))) - t * x
}

/**
 * Compares a batch of scores with its labels.
 *
 * @param output - the scores before a final softmax or sigmoid
 * @throws InvalidParametersError if the labels do not fit the scores
 */
export function measure(output: OutputTensor, labels: Tensor, interpretation: Interpretation): ResultColumn[] {
  const count = labels.shape[0]!
  const measured = interpretation.kind === 'classes' ? measureClasses(output, labels, interpretation) : measureElements(output, labels)
  return Object.entries(measured).map(([name, values]) => ({
    name,
    type: values instanceof Int32Array ? 'integer' : 'float',
    width: values.length / count,
    values
  }))
}

/** Returns the columns for a batch whose loss the model has computed itself. They replace the loss of {@link measure}. */
export function ownLossColumns({ sum, denominator }: { sum: number; denominator: number }, count: number): ResultColumn[] {
  const spread = (name: string, total: number): ResultColumn => ({
    name,
    type: 'float',
    values: new Float64Array(count).fill(total / count)
  })
  return [spread('ownLoss', sum), spread('ownDenominator', denominator)]
}

/** Returns the columns with the baselines of a forecast, if the batch has them. */
export function baselineColumns({ baseline, seasonalBaseline, count }: DataBatch): ResultColumn[] {
  if (baseline === undefined) return []
  const column = (name: string, values: Float32Array): ResultColumn => ({ name, type: 'float', width: values.length / count, values })
  if (seasonalBaseline === undefined) return [column('baseline', baseline)]
  const season: ResultColumn = { name: 'season', type: 'integer', values: new Int32Array(count).fill(seasonalBaseline.season) }
  return [column('baseline', baseline), column('seasonal', seasonalBaseline.values), season]
}

type Ids = Mistake['id'][] | undefined
type Measured = Record<string, Float32Array | Float64Array | Int32Array>

function measureElements(output: OutputTensor, labels: Tensor): Measured {
  if (output.data.length !== labels.data.length) throw labelMismatch(output, labels)
  return { output: floatsOf(output), target: Float32Array.from(labels.data) }
}

function measureClasses(output: OutputTensor, labels: Tensor, { loss: name }: Interpretation): Measured {
  const { rows, classes, positions } = classRows(output)
  const total = rows.length / classes
  const given = labels.data.length / labels.shape[0]!
  const isSoft = name === 'soft-ce' && labels.data.length === rows.length
  if (!isSoft && (given > positions || labels.data instanceof Float32Array)) throw labelMismatch(output, labels)
  const distribution = isSoft ? classRows({ ...output, data: labels.data }).rows : undefined
  const [label, predicted, rank] = [new Int32Array(total), new Int32Array(total), new Int32Array(total)]
  const loss = new Float64Array(total)
  const margin = new Float64Array(classes === 2 ? total : 0)
  const elementLoss = ELEMENT_LOSSES[name]
  for (let row = 0; row < total; row++) {
    const start = row * classes
    // A model with a fixed length has more positions than a batch of short sequences has labels.
    const index = row % positions < given ? labels.data[Math.floor(row / positions) * given + (row % positions)]! : -1
    const truth = distribution === undefined ? index : argmax(distribution, start, classes)
    label[row] = truth
    if (truth < 0) continue
    if (truth >= classes)
      throw new InvalidParametersError(`the data has the class ${truth}, but the model predicts only ${classes} classes`)
    predicted[row] = argmax(rows, start, classes)
    const own = rows[start + truth]!
    const normalizer = logSumExp(rows, start, classes)
    if (Number.isNaN(normalizer)) throw new InvalidParametersError("the model's scores are not finite; check its weights and the data")
    if (elementLoss === undefined && distribution === undefined) loss[row] = normalizer - own
    for (let k = 0; k < classes; k++) {
      const score = rows[start + k]!
      if (score > own || (score === own && k > truth)) rank[row]!++
      if (elementLoss !== undefined) loss[row]! += elementLoss(score, Number(k === truth)) / classes
      else if (distribution !== undefined) loss[row]! += distribution[start + k]! * (normalizer - score)
    }
    if (classes === 2) margin[row] = rows[start + 1]! - rows[start]!
  }
  return { label, predicted, rank, loss, margin, classes: new Int32Array(labels.shape[0]!).fill(classes) }
}

function labelMismatch(output: OutputTensor, labels: Tensor): InvalidParametersError {
  const kind = labels.data instanceof Float32Array ? 'regression targets' : 'labels'
  return new InvalidParametersError(
    `the model's scores for a sample have the shape [${output.shape.slice(1).join(', ')}], which does not fit ${kind} of the shape ` +
      `[${labels.shape.slice(1).join(', ')}]; check --label and --loss`
  )
}

/** Sums the measurements of a test. Its memory depends on the number of classes, except that the AUC needs one number per label. */
export class TestTally {
  readonly #interpretation: Interpretation
  readonly #k: number
  #samples = 0
  /** The number of terms in the loss, and how many of them are correct and within the top k. */
  #counted = 0
  #correct = 0
  #inTopK = 0
  #loss = 0
  readonly #ownLoss = { sum: 0, denominator: 0 }
  #isSequence = false
  #classes: { support: number; predicted: number; correct: number }[] = []
  #confusion: number[][] | undefined
  /** The scores of the negative and of the positive samples. */
  readonly #margins: [number[], number[]] = [[], []]
  /** The wrongly predicted samples with the highest losses so far, in descending order. */
  readonly #mistakes: Mistake[] = []
  /** For each regression target: its mean and sum of squared deviations by Welford's method, and the sums of the errors. */
  #targets: { mean: number; deviation: number; absolute: number; squared: number }[] = []

  /** For a forecast: the tally of repeating the last value. */
  #baseline: TestTally | undefined
  /** The tally of repeating the last season. */
  #seasonal: { season: number; tally: TestTally } | undefined

  constructor(interpretation: Interpretation, topK = 5) {
    this.#interpretation = interpretation
    this.#k = topK
  }

  add({ count, columns }: ResultBatch): void {
    if (count === 0) return
    const measured = Object.fromEntries(columns.map(({ name, values }) => [name, values])) as Measured
    this.#samples += count
    this.#ownLoss.sum += count * (measured['ownLoss']?.[0] ?? 0)
    this.#ownLoss.denominator += count * (measured['ownDenominator']?.[0] ?? 0)
    const ids = columns.find(({ name }) => name === 'id')?.values as Ids
    const width = columns[0]!.width!
    if (this.#interpretation.kind === 'classes') this.#addClasses(measured, width, width === 1 ? ids : undefined)
    else this.#addElements(measured, width, ids)
    if (measured['baseline'] === undefined || this.#interpretation.kind !== 'regression') return
    this.#baseline ??= new TestTally(this.#interpretation)
    this.#baseline.#addElements({ output: measured['baseline'], target: measured['target']! }, width, undefined)
    if (measured['seasonal'] === undefined) return
    this.#seasonal ??= { season: measured['season']![0]!, tally: new TestTally(this.#interpretation) }
    this.#seasonal.tally.#addElements({ output: measured['seasonal'], target: measured['target']! }, width, undefined)
  }

  /** @throws InvalidParametersError if no sample had a label */
  report(): TestReport {
    const n = this.#counted
    if (n === 0) throw new InvalidParametersError('no sample of the data has a label, so there is nothing to test')
    const { kind, classNames } = this.#interpretation
    const { sum, denominator } = this.#ownLoss
    const basics = { samples: this.#samples, loss: denominator > 0 ? sum / denominator : this.#loss / n }
    if (kind === 'regression') {
      const targets = this.#targets
      const r2 = meanOf(targets, ({ deviation, squared }) => (deviation > 0 ? 1 - squared / deviation : Number(squared === 0)))
      return {
        ...basics,
        ...this.#errors(),
        r2,
        ...(this.#baseline && { baseline: this.#baseline.#errors() }),
        ...(this.#seasonal && { seasonalBaseline: { season: this.#seasonal.season, ...this.#seasonal.tally.#errors() } })
      }
    }
    const classes = this.#classes.map(({ support, predicted, correct }, i): ClassReport => {
      const name = (kind === 'multi-label' && classNames?.length !== this.#classes.length ? undefined : classNames?.[i]) ?? String(i)
      const [precision, recall, f1] = [correct / predicted || 0, correct / support || 0, (2 * correct) / (support + predicted) || 0]
      return { name, precision, recall, f1, support }
    })
    const occurring = classes.filter((c, i) => kind === 'multi-label' || c.support + this.#classes[i]!.predicted > 0)
    const average = (weight: (c: ClassReport) => number) => {
      const of = (metric: 'precision' | 'recall' | 'f1') => meanOf(occurring, c => weight(c) * c[metric]) / meanOf(occurring, weight) || 0
      return { precision: of('precision'), recall: of('recall'), f1: of('f1') }
    }
    return {
      ...basics,
      accuracy: this.#correct / n,
      ...(kind === 'classes' && classes.length > this.#k && { topK: { k: this.#k, accuracy: this.#inTopK / n } }),
      ...(this.#margins.every(scores => scores.length > 0) && rocOf(...this.#margins)),
      ...(this.#isSequence && { perplexity: Math.exp(this.#loss / n) }),
      classes,
      macro: average(() => 1),
      weighted: average(c => c.support),
      ...(this.#confusion && { confusion: this.#confusion }),
      ...(this.#mistakes.length > 0 && { mistakes: this.#mistakes })
    }
  }

  /** Returns the errors of a regression in the units of the data, averaged over the targets. */
  #errors(): { mae: number; rmse: number } {
    const scales = scalingOf(this.#interpretation)?.scales ?? [1]
    const targets = this.#targets.map((sums, k) => ({ ...sums, scale: scales[k % scales.length]! }))
    const n = this.#counted
    return { mae: meanOf(targets, t => (t.scale * t.absolute) / n), rmse: meanOf(targets, t => t.scale * Math.sqrt(t.squared / n)) }
  }

  #addClasses({ label, predicted, rank, loss, margin, classes }: Measured, positions: number, ids: Ids): void {
    this.#isSequence ||= positions > 1
    this.#prepare(classes![0]!)
    for (let i = 0; i < label!.length; i++) {
      if (label![i]! < 0) continue
      this.#counted++
      this.#loss += loss![i]!
      if (rank![i]! < this.#k) this.#inTopK++
      this.#addDecision(label![i]!, predicted![i]!, margin![i])
      if (ids !== undefined) this.#addIfMistake({ id: ids[i]!, label: label![i]!, prediction: predicted![i]!, loss: loss![i]! })
    }
  }

  #addElements({ output, target }: Measured, width: number, ids: Ids): void {
    const { kind, loss } = this.#interpretation
    if (kind !== 'regression') this.#prepare(kind === 'binary' ? 2 : width)
    else if (this.#targets.length === 0)
      this.#targets = Array.from({ length: width }, () => ({ mean: 0, deviation: 0, absolute: 0, squared: 0 }))
    for (let start = 0; start < output!.length; start += width) {
      if (kind !== 'regression' && target![start]! < 0) continue
      this.#counted++
      let allCorrect = true
      for (let k = 0; k < width; k++) {
        const [x, t] = [output![start + k]!, target![start + k]!]
        const own = ELEMENT_LOSSES[loss]!(x, t)
        this.#loss += own / width
        if (kind === 'binary') {
          const [label, prediction] = [Number(t > 0.5), Number(x > 0)]
          this.#addDecision(label, prediction, x)
          if (ids !== undefined) this.#addIfMistake({ id: ids[start]!, label, prediction, loss: own })
        } else if (kind === 'regression') this.#addError(k, x, t)
        else {
          const counts = this.#classes[k]!
          counts.support += Number(t > 0.5)
          counts.predicted += Number(x > 0)
          counts.correct += Number(x > 0 && t > 0.5)
          allCorrect &&= x > 0 === t > 0.5
        }
      }
      if (kind === 'multi-label' && allCorrect) this.#correct++
    }
  }

  #prepare(length: number): void {
    if (this.#classes.length > 0) return
    this.#classes = Array.from({ length }, () => ({ support: 0, predicted: 0, correct: 0 }))
    if (length > MAX_CONFUSION_CLASSES || this.#interpretation.kind === 'multi-label') return
    this.#confusion = Array.from({ length }, () => new Array<number>(length).fill(0))
  }

  #addDecision(label: number, predicted: number, margin: number | undefined): void {
    this.#classes[label]!.support++
    this.#classes[predicted]!.predicted++
    if (this.#confusion !== undefined) this.#confusion[label]![predicted]!++
    if (margin !== undefined) this.#margins[label]!.push(margin)
    if (label !== predicted) return
    this.#classes[label]!.correct++
    this.#correct++
  }

  #addIfMistake(sample: Mistake): void {
    const mistakes = this.#mistakes
    if (sample.label === sample.prediction || sample.loss <= (mistakes[MAX_MISTAKES - 1]?.loss ?? Number.NEGATIVE_INFINITY)) return
    mistakes.splice(mistakes.findLastIndex(({ loss }) => loss >= sample.loss) + 1, 0, sample)
    mistakes.splice(MAX_MISTAKES)
  }

  #addError(index: number, predicted: number, target: number): void {
    const sums = this.#targets[index]!
    const before = target - sums.mean
    sums.mean += before / this.#counted
    sums.deviation += before * (target - sums.mean)
    sums.absolute += Math.abs(predicted - target)
    sums.squared += (predicted - target) ** 2
  }
}

function meanOf<T>(items: T[], of: (item: T) => number): number {
  return items.reduce((sum, item) => sum + of(item), 0) / items.length
}
