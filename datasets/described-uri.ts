// Decides which options of a model's training data also apply to the data that the model is used on.
import path from 'node:path'
import type { ImageSettings } from './encodings/image-settings.ts'
import type { LabelSettings } from './encodings/labels.ts'
import { decimalOption } from './formats/tables/cells.ts'
import type { ColumnHint, IndexContext } from './formats/types.ts'
import { UriOptions } from './options.ts'
import { looseName } from './records/choose-fields.ts'
import { cleaningOf, tableColumns } from './records/plan-cleaning.ts'
import { isRemote } from './storage/index.ts'
import type { InferenceHints, ModelDescription, OpenOptions } from './types.ts'
import { BUILT_IN_NAMES, joinUri, parseUri, type UriParts } from './uri.ts'

/** The options that choose a test split. Giving one of them replaces all those of the training data. */
export const SPLIT_OPTIONS = ['test-data', 'test-fraction', 'validation', 'split-by', 'split-after']
/** The options that say what values mean, as opposed to how one file was saved. They apply to new files too. */
const VALUE_OPTIONS = ['na', 'length', 'separator', 'ignore-label']
/** The options whose effect is stored in the description. */
const STORED_OPTIONS = ['tokenizer', 'label', 'input']

/** Returns whether a URI names the files or the built-in dataset that the model was trained on, whatever its options are. */
export function isTrainingData(uri: UriParts, { data }: ModelDescription): boolean {
  const place = ({ prefix, location }: UriParts) =>
    isRemote(location) || (prefix === undefined && BUILT_IN_NAMES.includes(location)) ? location : path.resolve(location)
  return place(uri) === place(parseUri(data))
}

/** Returns the URI's options and those that it takes from the training data. That data itself takes all, and so has the same splits. */
export function inheritedOptions(uri: UriParts, description: ModelDescription): UriParts['options'] {
  const overridden = new Set(uri.options.flatMap(([name]) => (SPLIT_OPTIONS.includes(name) ? SPLIT_OPTIONS : [name])))
  const same = isTrainingData(uri, description)
  const applies = (name: string) => !overridden.has(name) && (same ? !STORED_OPTIONS.includes(name) : VALUE_OPTIONS.includes(name))
  return [...uri.options, ...parseUri(description.data).options.filter(([name]) => applies(name))]
}

/** Returns whether the URI of the training data chooses another test split than the model's run had. */
export function hasOtherSplit(uri: UriParts, { data }: ModelDescription): boolean {
  return uri.options.some(([name]) => SPLIT_OPTIONS.includes(name)) && differInSplit(uri, parseUri(data))
}

/** Returns whether two URIs have different options for the test split. */
export function differInSplit(first: UriParts, second: UriParts): boolean {
  const [one, other] = [new Map(first.options), new Map(second.options)]
  return SPLIT_OPTIONS.some(name => one.get(name) !== other.get(name))
}

/** Returns the options for reading files. One that repeats an option of the training data is accepted even if no reader asks for it. */
export function describedOptions(uri: UriParts, description: ModelDescription): UriOptions {
  const options = new UriOptions(inheritedOptions(uri, description), joinUri(uri))
  const training = parseUri(description.data).options
  const given = new Map(uri.options)
  for (const [name, value] of training) if ((given.get(name) ?? value) === value) options.all(name)
  const { shape } = description.labels
  if (!options.has('length') && shape.length === 1 && shape[0]! > 1) options.imply('length', String(shape[0]))
  // In a few rows, a column of text may hold only values such as 007, which must not be read as numbers.
  for (const column of textColumns(description)) options.imply('categorical', column)
  return options
}

/** Returns what the formats need to know about the model that the data is for. */
export function inferenceContext(
  uri: UriParts,
  { describedBy, labels = 'described', labelsOptional = false, keep = [] }: OpenOptions
): InferenceHints & Pick<IndexContext, 'split' | 'training' | 'columnHint' | 'modelColumns'> {
  if (describedBy === undefined) return { labelsOptional }
  const { classNames, preprocessing } = describedBy
  const newData = !isTrainingData(uri, describedBy)
  const isClassic = (preprocessing.inputs[0]!.settings as ImageSettings).inAdvance !== undefined
  const label = { name: 'labels', type: 'array', role: 'label', classes: classNames ? { names: classNames } : {} } as const
  return {
    labelsOptional: true,
    newData,
    alwaysHoldsOutTenth: isClassic && parseUri(describedBy.data).options.every(([name]) => name !== 'test-fraction'),
    ...(newData && { split: 'test' }),
    modelClasses: labels === 'none' ? undefined : classNames,
    tokenizerJson: preprocessing.tokenizer,
    modelColumns: [
      ...preprocessing.inputs.flatMap(input => (['image', 'audio'].includes(input.encoding) ? input.encoding : input.fields)),
      ...preprocessing.label.fields
    ],
    columnHint: columnHints(uri, describedBy, keep, labels === 'described'),
    // Plain text numbers its characters as the training split does.
    training: { format: 'model', train: { count: 0, fields: [label], files: [], details: undefined } }
  }
}

function textColumns({ preprocessing: { inputs, label } }: ModelDescription): string[] {
  const { kind, names = [] } = label.settings as LabelSettings
  const inInputs = inputs.flatMap(({ encoding, fields }) => (encoding === 'text' ? fields : []))
  return [...inInputs, ...(kind === 'name' && names.some(name => String(Number(name)) !== name) ? label.fields : [])]
}

/** Returns a function that tells a format how to read the columns that a model needs, and those that are kept. */
function columnHints(uri: UriParts, description: ModelDescription, keep: string[], readsLabels: boolean): IndexContext['columnHint'] {
  const { inputs, label } = description.preprocessing
  const options = new UriOptions(uri.options, joinUri(uri))
  const cleaning = cleaningOf(description)
  const stored = new Map(cleaning.columns.map(column => [column.name, column]))
  const given = decimalOption(options)
  const hintFor = (name: string, isVerbatim: boolean) => ({ isVerbatim, decimal: given ?? stored.get(name)?.decimal ?? cleaning.decimal })
  const hints = new Map<string, ColumnHint>()
  const kept = keep.flatMap(list => [list, ...list.split(',')])
  const add = (name: string, how: ColumnHint) => {
    const hint = { ...how, isKept: kept.some(other => looseName(other) === looseName(name)) }
    hints.set(name, hint).set(looseName(name), hint)
  }
  /** Returns the names of the model's columns in the data, where an option may list other ones in their order. */
  const namesIn = (option: string, needed: string[]): string[] => {
    const listed = options.all(option).flatMap(text => text.replace(/^[^,]*=/, '').split(','))
    return listed.length === needed.length && listed.some(name => !needed.includes(name)) ? listed : needed
  }

  const { time, series } = description.preprocessing.windows ?? {}
  for (const name of [...kept, time, series]) if (name !== undefined) add(name, { isVerbatim: true })
  const { kind, names = [] } = label.settings as LabelSettings
  const hasClassLikeMissing = kind === 'name' && names.some(name => cleaning.missing.includes(name))
  const labels = readsLabels ? namesIn('label', label.fields) : []
  for (const [i, name] of labels.entries()) add(name, hintFor(label.fields[i], hasClassLikeMissing))
  const columns = tableColumns(inputs)
  const needed = columns.map(column => column.name)
  for (const [i, name] of namesIn('input', needed).entries()) {
    const column = columns[i]
    const hasNames = column.kind === 'category' && stored.get(column.name)?.classNames !== undefined
    const hasWords = column.kind === 'category' && column.categories.some(category => typeof category === 'string')
    add(name, hintFor(column.name, column.kind === 'date' || hasNames || hasWords))
  }
  return name => hints.get(name) ?? hints.get(looseName(name))
}
