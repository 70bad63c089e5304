import { createHash } from 'node:crypto'
import { InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import { badRecordsError, listProblems } from '../bad-records.ts'
import { hashContents } from '../contents.ts'
import { inferenceContext } from '../described-uri.ts'
import { audioInputs } from '../encodings/audio.ts'
import { encodings } from '../encodings/index.ts'
import { ignoreLabelOption, type LabelSettings } from '../encodings/labels.ts'
import { counted } from '../formats/tables/common.ts'
import type { Field, SplitIndex } from '../formats/types.ts'
import { printable, type UriOptions } from '../options.ts'
import { MAX_SAMPLES } from '../order.ts'
import { planClassicImages } from '../presets/classic.ts'
import { hasOnlyClassicOptions, isClassicImageFormat, type Preset } from '../presets/preset.ts'
import { holdOut, holdOutOption, type Selection, selectAll, without } from '../selection.ts'
import type { RowLinks } from '../series/axis.ts'
import { windowsOf } from '../series/options.ts'
import { SeriesPlanner } from '../series/plan.ts'
import { type DataStorage, isRemote } from '../storage/index.ts'
import type { DataContents, DataOrigin, InferenceHints, OpenOptions, Preprocessing } from '../types.ts'
import { joinUri, type UriParts } from '../uri.ts'
import { LocalEncoder, mapClasses } from './batch-encoder.ts'
import { isUnlabelled, noteUnknownCategories, noteUnseenCategories } from './check-test-split.ts'
import { chooseFields, type InputFields } from './choose-fields.ts'
import { checkSoundLimits, findFormerlyBadClips, noteCutClips } from './clips.ts'
import { keepPretrainedTable, matchFields, matchInput } from './described-inputs.ts'
import { matchLabels } from './described-labels.ts'
import { noteDuplicates, noteSharedGroups } from './duplicates.ts'
import { adviceOnSounds, type IndexedSplit, indexSources, openSource, type Source } from './find-splits.ts'
import { hashFiles } from './fingerprint.ts'
import { findKeptFields } from './kept-columns.ts'
import { noteUnlikeParts, originOf } from './origin.ts'
import { markPixels } from './pixels.ts'
import { adaptCleaning, planCleaning, tableColumns } from './plan-cleaning.ts'
import { type LabelContext, planLabels } from './plan-labels.ts'
import { blocksPerWindow, bytesOf } from './record-source.ts'
import { SelectedRecords } from './selected-records.ts'
import { columnSplitOption, findSplitColumn, splitByColumn } from './split-by-column.ts'
import { ruleChooser } from './table-rules.ts'
import { pretrainedTargetScaling } from './target-scale.ts'

/** Every record of a dataset up to this size is checked before training. In a larger one, a bad record is found when it is read. */
const CHECKED_BYTES = 128 * 2 ** 20
/** The check is left out if it would need more requests to a server than this. */
const CHECKED_REMOTE_FILES = 1000

const NO_LABELS: LabelSettings = { kind: 'index', classes: 1, shape: [] }

type Check = LocalEncoder['check']

/** The part of the index of plain text that a trained model needs. */
interface TokenizedText {
  stream?: { tokenizer?: { json: string } }
}

export interface SplitPlan extends IndexedSplit {
  selection: Selection
  /** The dataset's class for each of this split's class indices, if the split numbers its classes differently. */
  classMap?: number[]
  /** For a time series: the neighbours of each row. The selection then lists the last input row of each window. */
  links?: RowLinks
  /** For a time series whose rows are out of order: the ids of the selection in the order of their times, which numbers the samples. */
  sampleRows?: Uint32Array
}

/** Everything that is derived from the files before training. It is plain data, so it can be cached and sent to another thread. */
export interface DatasetPlan {
  uri: string
  train: SplitPlan
  test: SplitPlan
  preprocessing: Preprocessing
  /** The fields that are copied into each batch. */
  kept: Field[]
  skipBad: boolean
  notes: string[]
  digest: string
  /** It is absent for new data that is read for a trained model. */
  contents?: DataContents
  origin?: DataOrigin
  /** For images that the classic preset has decoded: a hash of all of them. */
  imageDigest?: string
  /** Set if the samples are those that the classic digest stands for. It holds the format's own splits and the option `validation`. */
  classic?: { train: SplitIndex; test: SplitIndex; validation: number | undefined }
}

/**
 * Indexes the files, divides the records into splits, chooses the columns, derives the preprocessing from the training records, and checks
 * the records of a small dataset. The result depends only on the files and the URI that it contains, so every node derives the same plan.
 *
 * @throws NeedsStandardPreset if the classic preset cannot represent the data
 */
export async function planDataset(
  uri: UriParts,
  preset: Preset,
  sources: Source[],
  storage: DataStorage,
  options: UriOptions,
  opening: OpenOptions
): Promise<DatasetPlan> {
  const causes = new Set<string>()
  try {
    return await derivePlan(uri, preset, sources, storage, options, { ...opening, explain: message => causes.add(message) })
  } catch (error) {
    const isAboutData = error instanceof InvalidParametersError || error instanceof MalformedError
    if (isAboutData && causes.size > 0) error.message += ` (${[...causes].slice(0, 3).join('; ')})`
    throw error
  }
}

async function derivePlan(
  uri: UriParts,
  preset: Preset,
  sources: Source[],
  storage: DataStorage,
  options: UriOptions,
  { explain, ...opening }: OpenOptions & { explain(message: string): void }
): Promise<DatasetPlan> {
  const { model, signal, onProgress, describedBy, labels: labelMode = 'described' } = opening
  const [notes, bad] = [new Set<string>(), new Set<string>()]
  const implied: UriParts['options'] = []
  const { prefix, listing } = sources[0]!
  const name = `'${printable(listing.displayName)}'`
  // The images for a trained model are scaled as its description says.
  const decodesImages = preset === 'classic' && isClassicImageFormat(prefix) && describedBy === undefined
  const hasClassicArrays = (prefix === 'npy' && listing.kind === 'folder') || (prefix === 'text' && listing.kind === 'file')
  const hints = inferenceContext(uri, opening)
  const context: LabelContext & InferenceHints = {
    ...hints,
    storage,
    options,
    signal,
    ...(onProgress && { onProgress }),
    loss: model?.loss,
    ignored: ignoreLabelOption(options),
    isClassic: decodesImages || (preset === 'classic' && hasClassicArrays),
    note: message => notes.add(message),
    explain,
    bad: message => bad.add(message),
    imply: (option, value) => implied.push([option, value]),
    // A model's own data keeps the samples and the splits that it had in training.
    useNewTableRule: ruleChooser(options, implied, opening.isStoredUri ? 1 : hints.newData === false ? 2 : undefined)
  }
  const skipBad = options.flag('skip-bad') ?? false
  const rule = holdOutOption(options)
  const byColumn = columnSplitOption(options)
  const splitFlag = byColumn?.option ?? (rule !== undefined && 'fraction' in rule ? 'test-fraction' : undefined)
  if (sources.length > 1 && splitFlag !== undefined) {
    throw new InvalidParametersError(`the test split is given twice; use either separate test data or --${splitFlag}`)
  }

  const images = decodesImages ? await planClassicImages(uri, sources, context, opening, bad) : undefined
  const found = images?.splits ?? (await indexSources(sources, context))
  const isPlain = describedBy === undefined && context.isClassic && hasOnlyClassicOptions(uri, images && ['preset', 'skip-bad'])
  // MNIST and CIFAR-10 would take several times as long to open if their records were compared and their files hashed once more.
  const skipsComparison = images !== undefined && isPlain
  const { count, fields } = found.train.index
  if (count === 0) throw bad.size > 0 ? badRecordsError([...bad], false) : new MalformedError(`${name} contains no samples`)
  if (count > MAX_SAMPLES) throw new TooLargeError(`${name} has ${count} samples; the limit is ${MAX_SAMPLES}`)
  const group = byColumn?.option === 'split-by' ? findSplitColumn(byColumn, fields, name).field : undefined
  const windows = windowsOf(fields, name, context, describedBy)
  const series = windows && new SeriesPlanner(windows, name, context, describedBy)
  const soundAdvice = describedBy ? undefined : adviceOnSounds(sources[0], found.train.format)
  if (soundAdvice !== undefined) {
    notes.add(soundAdvice)
    explain(soundAdvice)
  }
  let chosen = describedBy ? matchFields(describedBy, fields, name, labelMode, context) : chooseFields(fields, name, context, group)
  if (series !== undefined) chosen = await series.adaptFields(chosen, found.train)
  const forecasts = windows?.horizon !== undefined && chosen.labels.length === 0
  if (await isUnlabelled(chosen.labels, found, context)) {
    const problem = `${found.test!.index.files[0]?.displayName} has no labels`
    if (sources.length > 1) {
      checkTestFields(chosen.labels, found.test!.index)
      throw new InvalidParametersError(`the test data ${problem}; name only the training file and add --test-fraction 0.1`)
    }
    notes.add(`${problem}, so it is not used as the test split`)
    delete found.test
  }
  const divide = async (): Promise<{ train: Selection; test: Selection } | undefined> => {
    if (forecasts) return undefined
    if (byColumn !== undefined) return await splitByColumn(byColumn, rule, found.train, name, context)
    if (series === undefined) return rule && holdOut(count, rule, name)
    return rule !== undefined || (found.test === undefined && !context.newData) ? await series.holdOutLatest(found.train, rule) : undefined
  }
  const held = await divide()
  if (found.test !== undefined && splitFlag !== undefined) {
    notes.add(`--${splitFlag} replaces the ${found.test.index.count} test samples that ${name} has`)
  }
  const train: SplitPlan = { ...found.train, selection: held?.train ?? selectAll(count) }
  const test: SplitPlan =
    held === undefined && found.test !== undefined
      ? { ...found.test, selection: selectAll(found.test.index.count) }
      : { ...found.train, selection: held?.test ?? { count: 0, ids: new Uint32Array(0), except: false } }

  const used = [...new Set([...chosen.inputs.flatMap(input => input.fields), ...chosen.labels])]
  const kept = findKeptFields(opening.keep ?? [], fields, name)
  checkTestFields([...used, ...kept], test.index)
  if (listing.kind === 'folder') for (const split of [train, test]) noteUnlikeParts(split, context)
  await series?.order(train, test)
  if (train.selection.count === 0 && bad.size > 0) throw badRecordsError([...bad], false)
  const trainSource = await openSource(train, storage, namesOf(used))
  const testSource = test.index === train.index ? trainSource : await openSource(test, storage, namesOf(used))
  let preprocessing: Preprocessing
  try {
    const splits = [new SelectedRecords(trainSource, train.selection, signal), new SelectedRecords(testSource, test.selection, signal)]
    const scanned = splits.filter(split => split.count > 0)
    let settings = (describedBy?.preprocessing.label.settings ?? NO_LABELS) as LabelSettings
    if (chosen.labels.length > 0 && describedBy !== undefined && labelMode === 'described') {
      if (context.ignored !== undefined && settings.kind === 'target') {
        throw new InvalidParametersError('--ignore-label applies to classes, but the model predicts quantities')
      }
      if (context.ignored !== undefined) settings = { ...settings, ignored: context.ignored }
      const parts = [train, test].map((plan, i) => ({ plan, records: splits[i]! }))
      settings = await matchLabels(settings, chosen.labels, parts, name, skipBad, context)
    } else if (chosen.labels.length > 0) {
      const merged = chosen.labels.map(field => mergeClasses(field, test))
      settings = await planLabels(merged, scanned, context)
    }
    const tokenizer = (train.index.details as TokenizedText | undefined)?.stream?.tokenizer?.json
    preprocessing = {
      inputs: [],
      label: { fields: namesOf(chosen.labels), settings },
      ...(tokenizer && { tokenizer }),
      ...(series && { windows: series.windows })
    }
    let isTrained = describedBy !== undefined
    for (const [i, input] of chosen.inputs.entries()) {
      if (describedBy !== undefined) {
        preprocessing.inputs.push(
          matchInput(describedBy.preprocessing.inputs[i]!, input.fields, name, context, describedBy.preprocessing.cleaning)
        )
        continue
      }
      if (images !== undefined && input.fields[0] === fields[0]) {
        preprocessing.inputs.push({ encoding: 'image', name: input.name, fields: namesOf(input.fields), settings: images.settings })
        continue
      }
      const marked = input.fields.map(field => markPixels(field, model?.channelsFirst === true, context))
      const planNotes: string[] = []
      const planned = await planInput({ ...input, fields: marked }, splits[0]!, { ...context, note: message => planNotes.push(message) })
      const pretrained = keepPretrainedTable(opening.pretrainedInputs?.[i], planned, marked, name, context)
      if (pretrained === undefined) for (const message of planNotes) notes.add(message)
      else isTrained = true
      preprocessing.inputs.push(pretrained ?? planned)
    }
    if (isTrained && describedBy === undefined && settings.centers !== undefined) {
      Object.assign(settings, pretrainedTargetScaling(preprocessing.label.fields, tableColumns(preprocessing.inputs)))
    }
    if (preprocessing.inputs.some(input => input.encoding === 'table')) {
      preprocessing.cleaning = describedBy ? adaptCleaning(describedBy, preprocessing.inputs, options) : planCleaning(used, options)
      if (isTrained) await noteUnknownCategories(preprocessing, splits[0]!, context)
    }
    options.checkAllRead()
    if (describedBy === undefined) await noteUnseenCategories(preprocessing, splits[1]!, context)
    const { soundLimits } = opening
    if (soundLimits !== undefined) for (const audio of audioInputs(preprocessing)) await checkSoundLimits(audio, splits, soundLimits)
    const encoder = await LocalEncoder.create(preprocessing)
    for (const [i, split] of [train, test].entries()) {
      if (split.badIds !== undefined) split.selection = without(split.selection, split.badIds)
      if (split.badIds !== undefined || !isSmall(split.index) || split.selection.count === 0) continue
      const check: Check = async (columns, ids) => [
        ...(await encoder.check(mapClasses(columns, preprocessing, split.classMap), ids)),
        ...(skipBad ? findFormerlyBadClips(audioInputs(preprocessing), columns, context) : [])
      ]
      split.selection = without(split.selection, await findBad(splits[i]!, namesOf(used), check, context))
    }
    if (bad.size > 0 && (!skipBad || train.selection.count === 0)) throw badRecordsError([...bad], train.selection.count > 0)
    if (bad.size > 0) notes.add(`skipped ${counted(bad.size, 'sample')} that cannot be read: ${listProblems([...bad], 3)}`)
    for (const audio of audioInputs(preprocessing)) await noteCutClips(audio, splits, isSmall, context)
    const remaining = [train, test].map(({ selection }, i) => new SelectedRecords(splits[i]!.source, selection, signal))
    await series?.selectWindows(train, test, chosen.labels.length === 0)
    if (describedBy === undefined && !skipsComparison) {
      if (series === undefined) await noteDuplicates(preprocessing, remaining, test.classMap, context)
      else await series.noteCopies(preprocessing, remaining, [train, test])
      const inputColumns = preprocessing.inputs.flatMap(input => (input.encoding === 'table' ? input.fields : []))
      if (held !== undefined && byColumn === undefined) await noteSharedGroups(remaining, inputColumns, context)
    }
  } finally {
    await Promise.all([...new Set([trainSource, testSource])].map(source => source.close()))
  }

  // The cleaning follows from the files and the options. Stored digests do not cover it.
  const hash = createHash('sha256').update(`index 1 ${JSON.stringify({ ...preprocessing, cleaning: undefined })}`)
  for (const { format, index, selection } of [train, test]) {
    hash.update(`${format} ${selection.count} ${index.blocks?.join()} ${blocksPerWindow(index)};`).update(selection.ids)
  }
  const layout = hash.copy().digest('hex')
  const files = [...new Set([...train.index.files, ...test.index.files])]
  hash.update(images?.digest ?? (await hashFiles(files, storage, signal)))
  const isHeldOut = test.selection.count > 0 && (test.index.isHeldOut === true || test.index === train.index)
  const recordsContents = !context.newData && (!skipsComparison || prefix === 'images')
  const contents = recordsContents ? { ...(await hashContents(files, storage, signal)), isHeldOut, layout } : undefined
  const hasClassicSamples = isPlain && implied.length + bad.size === 0
  const validation = rule !== undefined && 'every' in rule ? rule.every : undefined
  return {
    uri: joinUri({ ...uri, options: [...uri.options, ...implied] }),
    train,
    test,
    preprocessing,
    kept,
    skipBad,
    notes: [...notes],
    digest: hash.digest('hex'),
    ...(contents && { contents }),
    ...(listing.kind !== 'file' && { origin: originOf(train, test, chosen.labels) }),
    ...(images && { imageDigest: images.digest }),
    ...(hasClassicSamples && found.test && { classic: { train: train.index, test: found.test.index, validation } })
  }
}

export function labelSettings({ preprocessing }: DatasetPlan): LabelSettings {
  return preprocessing.label.settings as LabelSettings
}

async function planInput(
  { name, fields }: InputFields,
  records: SelectedRecords,
  context: LabelContext
): Promise<Preprocessing['inputs'][0]> {
  const encoding = encodings.find(other => other.accepts(fields, context.options))
  if (encoding === undefined) {
    const columns = fields.map(field => `'${printable(field.name)}' (${field.type})`).join(', ')
    throw new InvalidParametersError(`${columns} cannot be turned into one input; give each its own with --input NAME=COLUMN`)
  }
  return { encoding: encoding.name, name, fields: namesOf(fields), settings: await encoding.plan(fields, records, context) }
}

/** Reports every record that cannot be encoded, and returns their ids. */
async function findBad(records: SelectedRecords, fields: string[], check: Check, context: LabelContext): Promise<Set<number>> {
  const found = new Set<number>()
  let done = 0
  for await (const { ids, columns } of records.scan(fields)) {
    for (const { index, reason } of await check(columns, ids)) {
      if (!found.has(ids[index]!)) context.bad(`${records.describe(ids[index]!)}: ${reason}`)
      found.add(ids[index]!)
    }
    done += ids.length
    context.onProgress?.(done, records.count)
  }
  return found
}

function isSmall(index: SplitIndex): boolean {
  return bytesOf(index) <= CHECKED_BYTES && !(index.files.length > CHECKED_REMOTE_FILES && isRemote(index.files[0]!.url))
}

function checkTestFields(used: Field[], test: SplitIndex): void {
  const source = `the test data '${printable(test.files[0]?.displayName ?? '')}'`
  for (const { name, type } of used) {
    const other = test.fields.find(field => field.name === name)
    if (other === undefined) {
      throw new InvalidParametersError(
        `${source} has no column '${printable(name)}'; name only the training file and add --test-fraction 0.1`
      )
    }
    // A column of a small test split may happen to hold only numbers, or nothing at all.
    if (other.type !== type && !(type === 'string' && other.type === 'number')) {
      throw new InvalidParametersError(
        `'${printable(name)}' is of type ${type} in the training data, but of type ${other.type} in ${source}`
      )
    }
  }
}

/** Returns the label field with the class names of both splits, and sets the test split's `classMap` if it has other names. */
function mergeClasses(field: Field, test: SplitPlan): Field {
  const own = field.classes?.names
  const others = test.index.fields.find(other => other.name === field.name)?.classes
  if (own === undefined || others?.names === undefined) {
    const count = field.classes?.count
    return count === undefined ? field : { ...field, classes: { ...field.classes, count: Math.max(count, others?.count ?? 0) } }
  }
  if (others.names.every((name, i) => name === own[i])) return field
  const names = [...new Set([...own, ...others.names])]
  const indexOf = new Map(names.map((name, i) => [name, i]))
  test.classMap = others.names.map(name => indexOf.get(name)!)
  return { ...field, classes: { names } }
}

function namesOf(fields: Field[]): string[] {
  return fields.map(field => field.name)
}
