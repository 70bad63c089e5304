import { InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import { isArray } from '../encodings/array.ts'
import { ignoredIndex, type LabelSettings, scalarOf } from '../encodings/labels.ts'
import { nearDuplicates } from '../encodings/table-advice.ts'
import { type Field, holdsBytes, type IndexContext } from '../formats/types.ts'
import { printable } from '../options.ts'
import { sampleSize } from '../splits.ts'
import { looksLikeLabelLists, planLabelLists } from './plan-label-lists.ts'
import type { SelectedRecords } from './selected-records.ts'
import { fitTargetScale, fitTargetScaling, noteTargetRange, targetScaleOption, withTargetScale } from './target-scale.ts'

const MAX_CLASSES = 2 ** 24
/** The number of distinct labels that are counted individually. */
const MAX_NAMES = 2 ** 17
/** Whole numbers are probably not classes if there are more than this many different ones, with fewer than five samples of each. */
const FEW_CLASSES = 20
/** More different whole numbers than this get a hint that they may be quantities, unless they look like class indices. */
const SOME_CLASSES = 10
const DISTANCE_LOSSES = ['mse', 'l1', 'huber']
const VECTOR_LOSSES = ['bce', 'soft-ce']

type Task = 'classification' | 'regression'

/** What a pass over all labels found. */
interface LabelSummary {
  values: number
  /** The distinct values, up to {@link MAX_NAMES} + 1 of them. */
  distinct: Set<number | string>
  min: number
  max: number
  /** The sum of the squared values. */
  squares: number
  negative: number
  /** The number of labels that `ignore-label` leaves out. They count towards nothing else here. */
  ignored: number
  whole: boolean
  /** Whether every label is an array with a single 1 and zeros otherwise. */
  oneHot: boolean
  /** The least and the greatest number of values in a label. */
  sizes: [number, number]
}

export interface LabelContext extends IndexContext {
  /** The loss that the model will be trained with, if it is known. */
  loss: string | undefined
  /** The label that is not a class. */
  ignored?: number
  /** Whether the classic preset applies, in which integers are always classes and arrays keep their values. */
  isClassic: boolean
  /** Adds an option to the dataset's canonical URI, so that nodes which do not know the loss read the labels in the same way. */
  imply(name: string, value: string): void
}

/** Decides whether the labels are classes or regression targets, and finds the classes. It reads all labels unless the format lists them. */
export async function planLabels(fields: Field[], splits: SelectedRecords[], context: LabelContext): Promise<LabelSettings> {
  const { options, loss } = context
  const name = `'${printable(fields[0]!.name)}'`
  const task = options.choice('task', ['classification', 'regression', 'multi-label'] as const)
  const isForecast = options.has('horizon')
  if (isForecast && ((task ?? 'regression') !== 'regression' || fields[0]!.type === 'string')) {
    throw new InvalidParametersError(`a forecast predicts quantities, but ${name} has classes; omit horizon to classify each window`)
  }
  const isOpen = loss === 'bce' || (fields[0]!.role === undefined && (loss ?? 'softmax-ce') === 'softmax-ce')
  const mayBeLists = task === undefined && fields.length === 1 && isOpen && (await looksLikeLabelLists(fields[0]!, splits[0]!))
  if (task === 'multi-label' || (mayBeLists && loss === 'bce')) {
    if (context.ignored !== undefined) throw new InvalidParametersError(`--ignore-label does not apply to the lists of classes in ${name}`)
    if (task === undefined) context.imply('task', 'multi-label')
    return await planLabelLists(fields, splits, context)
  }
  if (mayBeLists) context.note(`if each value of ${name} lists the classes that a sample belongs to, pass --loss bce`)
  let scale = targetScaleOption(options)
  if (isForecast && scale === undefined && context.ignored === undefined && context.useNewTableRule?.(3) !== false) {
    if (!VECTOR_LOSSES.includes(loss ?? '')) {
      return { ...(await chooseSettings(fields, splits, 'regression', context)), ...(await fitTargetScaling(fields, splits[0]!)) }
    }
    // The targets of these losses are probabilities.
    scale = 1
    context.imply('target-scale', '1')
  }
  if (isForecast) scale ??= await fitTargetScale(fields, splits[0]!)
  const settings = await chooseSettings(fields, splits, task ?? (scale === undefined ? undefined : 'regression'), context)
  if (context.ignored !== undefined) {
    if (settings.kind === 'target') throw new InvalidParametersError(`--ignore-label applies to classes, but ${name} is read as quantities`)
    settings.ignored = context.ignored
    const named = settings.kind === 'index' ? settings.names?.[ignoredIndex(settings)!] : undefined
    if (named !== undefined) context.note(`the class '${printable(named)}' counts for neither loss nor accuracy`)
  }
  if (settings.kind === 'target') {
    if (scale !== undefined) settings.scale = scale
    if (!VECTOR_LOSSES.includes(loss ?? '')) await noteTargetRange(fields, settings, splits[0]!, context)
    return settings
  }
  if (scale !== undefined) throw new InvalidParametersError(`target-scale applies to regression targets, but ${name} is read as classes`)
  // The names of a sequence's labels are characters or tokens, in which case matters.
  const similar = settings.shape.length === 0 && nearDuplicates(settings.names ?? [])
  if (similar) context.note(`in ${name}, ${similar} count as different classes; spell them alike if they are one class`)
  return settings
}

async function chooseSettings(
  fields: Field[],
  splits: SelectedRecords[],
  given: Task | undefined,
  context: LabelContext
): Promise<LabelSettings> {
  const { options } = context
  const count = options.integer('classes', 1, MAX_CLASSES)
  const field = fields[0]!
  const unusable = fields.find(one => (fields.length > 1 ? one.type !== 'number' : holdsBytes(one)))
  if (unusable !== undefined) {
    const why = fields.length > 1 ? 'several label columns must all be numbers' : 'a label must be a number, a name or an array'
    throw new InvalidParametersError(`'${printable(unusable.name)}' cannot be the label: ${why}; choose another column with --label`)
  }
  if (fields.length > 1) return { kind: 'target', classes: fields.length, shape: [fields.length] }

  const stored = field.type === 'array' ? (field.shape ?? [-1]) : []
  const varies = stored.includes(-1)
  const maxLength = varies ? options.integer('max-length', 1, 2 ** 20) : undefined
  const flat = (size: number) => (size === 1 ? [] : [size])
  const known = field.type === 'string' ? undefined : (count ?? field.classes?.count ?? field.classes?.names?.length)
  const names = field.classes?.names
  // Rows with one value for each class may be one-hot, which only their values show.
  const mayBeOneHot = field.classes === undefined && !varies && sampleSize(stored) > 1 && sampleSize(stored) === known
  if (known !== undefined && given !== 'regression' && !mayBeOneHot) {
    const shape = varies ? [-1] : flat(sampleSize(stored))
    return { kind: 'index', classes: known, shape, ...(names && { names }), ...(maxLength && { maxLength }) }
  }
  if (given === 'regression' && field.type !== 'string' && !varies) {
    return { kind: 'target', classes: sampleSize(stored), shape: flat(sampleSize(stored)) }
  }

  const summary = await summarize(field, splits, context)
  const name = `'${printable(field.name)}'`
  if (context.ignored !== undefined) {
    if (summary.values === 0 && summary.ignored > 0) throw new InvalidParametersError(`every label in ${name} is that of --ignore-label`)
    const total = summary.values + summary.ignored
    context.note(`${summary.ignored} of ${total} labels in ${name} are ${context.ignored}, so they count for neither loss nor accuracy`)
  }
  if (summary.values === 0) throw new MalformedError(`every label in ${name} is missing; choose another column with --label`)
  const size = summary.sizes[1]
  if (field.type === 'string') {
    if (given === 'regression' || DISTANCE_LOSSES.includes(context.loss ?? '')) {
      const text = [...summary.distinct].find(value => Number.isNaN(Number(value))) ?? [...summary.distinct][0]
      throw new InvalidParametersError(`${name} holds text such as '${printable(String(text))}', so it cannot be a regression target`)
    }
    return byName([...summary.distinct].map(String).sort(), name, summary, given)
  }

  const task = given ?? (mayBeOneHot ? 'classification' : undefined) ?? chooseTask(field, summary, context)
  if (task === 'regression') return { kind: 'target', classes: size, shape: flat(size) }
  if (task === undefined) {
    throw new InvalidParametersError(
      `${name} has ${summary.distinct.size} different whole numbers in ${summary.values} samples; ` +
        `add ${withTargetScale('--loss mse', summary)} if they are quantities, or --data-option task=classification if they are classes`
    )
  }
  if (!summary.whole) throw new InvalidParametersError(`${name} has labels that are not whole numbers, so they cannot be classes`)
  if (summary.oneHot && (!context.isClassic || field.elements === 'float' || given !== undefined || mayBeOneHot)) {
    context.note(`the labels in ${name} are one-hot rows, which are read as ${size} classes`)
    return { kind: 'one-hot', classes: size, shape: [] }
  }
  if (summary.oneHot)
    context.note(`the rows in ${name} are read as ${size} labels each; if they are one-hot, add --data-option classes=${size}`)
  const indices = size > 1 || (field.role === 'label' && field.elements !== 'float' && (context.isClassic || summary.min >= 0))
  const dense = summary.min >= 0 && summary.max < 2 * summary.distinct.size + 1000
  // Class numbers start at 0 or 1, so many numbers that start higher are probably prices, years or ages.
  if (
    !indices &&
    given === undefined &&
    field.classes === undefined &&
    summary.distinct.size > SOME_CLASSES &&
    (!dense || summary.min > 1)
  ) {
    context.note(
      `the ${summary.distinct.size} different numbers in ${name}, from ${summary.min} to ${summary.max}, are read as classes; ` +
        `add ${withTargetScale('--loss mse', summary)} if they are quantities`
    )
  }
  if (!indices && !dense && field.classes === undefined) {
    return byName(([...summary.distinct] as number[]).sort((a, b) => a - b).map(String), name, summary, given)
  }
  checkIndices(name, summary, context)
  if (size === 1 && !dense && summary.min >= 0 && field.classes === undefined) {
    const occur = `only ${summary.distinct.size} of the classes 0 to ${summary.max} occur in ${name}`
    context.note(`${occur}; if the labels are quantities, add ${withTargetScale('--data-option task=regression', summary)}`)
  }
  const shape = summary.sizes[0] === size && !(varies && size > 1) ? flat(size) : [-1]
  return { kind: 'index', classes: known ?? summary.max + 1, shape, ...(maxLength && { maxLength }) }
}

/** Returns the task for numeric labels, or undefined if they are ambiguous. If the loss decides it, the choice is added to the URI. */
function chooseTask(field: Field, summary: LabelSummary, context: LabelContext): Task | undefined {
  const { loss = '', isClassic } = context
  if (!summary.whole) return 'regression'
  const isVector = summary.sizes[1] > 1
  const floats = field.elements === 'float'
  const sparse = !isVector && summary.distinct.size > FEW_CLASSES && summary.values < 5 * summary.distinct.size
  const plausible = isVector ? summary.oneHot || !floats : !sparse
  let byData: Task | undefined = plausible ? 'classification' : floats ? 'regression' : undefined
  if (field.isCategorical) byData ??= 'classification'
  if (field.classes !== undefined || (field.role === 'label' && !floats)) byData = 'classification'
  else if (isClassic) byData = 'regression'

  let byLoss = byData
  if (loss === 'softmax-ce' && plausible) byLoss = 'classification'
  else if (VECTOR_LOSSES.includes(loss) && isVector) byLoss = 'regression'
  else if (DISTANCE_LOSSES.includes(loss)) {
    if (floats || isVector || !isClassic) byLoss = 'regression'
    else {
      context.note(
        `the integer labels are taken for ${summary.max + 1} classes, and --loss ${loss} compares one-hot rows; ` +
          'add --data-option task=regression to predict them as one quantity'
      )
    }
  }
  if (byLoss !== byData && byLoss !== undefined) context.imply('task', byLoss)
  return byLoss
}

function byName(names: string[], field: string, { values }: LabelSummary, given: Task | undefined): LabelSettings {
  if (names.length > MAX_NAMES) throw new TooLargeError(`${field} has more than ${MAX_NAMES} different labels; choose another with --label`)
  if (names.length < 2) throw new InvalidParametersError(`every label in ${field} is '${printable(names[0]!)}'; there is nothing to learn`)
  if (given === undefined && names.length > FEW_CLASSES && names.length === values) {
    throw new InvalidParametersError(`every label in ${field} is different, so it looks like an identifier; choose another with --label`)
  }
  return { kind: 'name', classes: names.length, shape: [], names }
}

function checkIndices(field: string, summary: LabelSummary, context: LabelContext): void {
  const { min, max, negative, values, distinct, sizes } = summary
  // Loss and accuracy ignore negative labels, so with labels of -1 and 1, half of the data would be ignored.
  if (min < 0 && sizes[1] === 1 && !distinct.has(0)) {
    throw new InvalidParametersError(`${field} has the label ${min} and no 0; classes are numbered from 0`)
  }
  if (max < 0) throw new InvalidParametersError(`every label in ${field} is negative, and negative labels are ignored`)
  if (max >= MAX_CLASSES) {
    const flags = withTargetScale('--data-option task=regression', summary)
    throw new MalformedError(`${field} has the label ${max}, which is not a valid class; add ${flags} for quantities`)
  }
  if (negative > 0) context.note(`${negative} of ${values} labels in ${field} are negative, so they count for neither loss nor accuracy`)
}

async function summarize({ name: field, type }: Field, splits: SelectedRecords[], context: LabelContext): Promise<LabelSummary> {
  const { onProgress, ignored } = context
  const [min, max] = [Number.POSITIVE_INFINITY, Number.NEGATIVE_INFINITY]
  const summary: LabelSummary = {
    values: 0,
    distinct: new Set(),
    min,
    max,
    squares: 0,
    negative: 0,
    ignored: 0,
    whole: true,
    oneHot: true,
    sizes: [min, 0]
  }
  const add = (value: number | string): void => {
    // A stray word among numbers is reported later, as a bad record.
    if (Number.isNaN(value) || (typeof value === 'string' && type !== 'string')) return
    if (ignored !== undefined && value === (typeof value === 'string' ? String(ignored) : ignored)) {
      summary.ignored++
      return
    }
    summary.values++
    if (summary.distinct.size <= MAX_NAMES) summary.distinct.add(value)
    if (typeof value === 'string') return
    if (value < summary.min) summary.min = value
    if (value > summary.max) summary.max = value
    summary.squares += value ** 2
    if (value < 0) summary.negative++
    summary.whole &&= Number.isInteger(value)
  }
  const total = splits.reduce((sum, split) => sum + split.count, 0)
  let done = 0
  for (const split of splits) {
    for await (const { ids, columns } of split.scan([field])) {
      const column = columns[field]!
      for (let i = 0; i < ids.length; i++) {
        const value = column[i]
        if (value === null) continue
        const size = isArray(value) ? value.data.length : 1
        if (size < summary.sizes[0]) summary.sizes[0] = size
        if (size > summary.sizes[1]) summary.sizes[1] = size
        if (isArray(value)) for (const element of value.data) add(element)
        else add(scalarOf(value))
        summary.oneHot &&= size > 1 && isArray(value) && isOneHot(value.data)
      }
      done += ids.length
      onProgress?.(done, total)
    }
  }
  summary.oneHot &&= summary.sizes[0] === summary.sizes[1]
  return summary
}

function isOneHot(values: Iterable<number>): boolean {
  let ones = 0
  for (const value of values) {
    if (value === 1) ones++
    else if (value !== 0) return false
  }
  return ones === 1
}
