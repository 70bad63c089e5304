// Finds the columns of new data that a trained model's inputs are made from, and checks that they fit.
import { InvalidParametersError } from '../../common/index.ts'
import { DEFAULT_INPUT } from '../basic-dataset.ts'
import type { ArraySettings } from '../encodings/array.ts'
import type { AudioSettings } from '../encodings/audio-settings.ts'
import { type Category, cellRules, textFinder } from '../encodings/cleaning.ts'
import { dateOrderOption } from '../encodings/dates.ts'
import type { ImageSettings } from '../encodings/image-settings.ts'
import type { TableColumn, TableSettings } from '../encodings/table.ts'
import { quote } from '../formats/tables/common.ts'
import type { Field } from '../formats/types.ts'
import { sampleSize } from '../splits.ts'
import type { Cleaning, ModelDescription, OpenOptions, Preprocessing } from '../types.ts'
import { type ChosenFields, defaultInputs, defaultLabels, findField, findFields, givenInputs, listNames } from './choose-fields.ts'
import { markPixels } from './pixels.ts'
import type { LabelContext } from './plan-labels.ts'

type Input = Preprocessing['inputs'][0]

const CONTENTS = { number: 'numbers', string: 'text', bytes: 'bytes', image: 'image files', audio: 'sound files', array: 'arrays' }

/**
 * Chooses the fields for each input of the model, in the order of its settings, and for the labels, if the data has them. Columns are found
 * by name, and the options `input` and `label` name others.
 */
export function matchFields(
  { preprocessing }: ModelDescription,
  fields: Field[],
  source: string,
  labelMode: OpenOptions['labels'],
  { options, note }: LabelContext
): ChosenFields {
  const given = givenInputs(fields, source, options)
  const single = preprocessing.inputs.length === 1
  const stray = given.find(({ name }) => !(single && name === DEFAULT_INPUT) && preprocessing.inputs.every(input => input.name !== name))
  if (stray !== undefined) {
    throw new InvalidParametersError(`the model has no input ${quote(stray.name)}; its inputs are ${listNames(preprocessing.inputs)}`)
  }
  const namedLabels = options.all('label').flatMap(list => findFields(fields, list, source))
  const trainedLabels = preprocessing.label.fields.flatMap(name => findField(fields, name) ?? [])

  const inputs = preprocessing.inputs.map(input => {
    const { name, encoding } = input
    const needed = encoding === 'table' ? (input.settings as TableSettings).columns.map(column => column.name) : input.fields
    const named = (single ? given[0] : given.find(other => other.name === name))?.fields
    if (encoding === 'text' && needed.length === 0) return { name, fields: named ?? anyText(fields, namedLabels, source, note) }
    if (named?.length === needed.length && named.some(field => !needed.includes(field.name))) return { name, fields: named }
    const missing = needed.filter(column => findField(named ?? fields, column) === undefined)
    if (missing.length === 0) return { name, fields: needed.map(column => findField(fields, column)!) }
    if (single && named === undefined && encoding === 'audio') {
      const field = fields.find(({ type }) => type === 'audio')
      if (field !== undefined) return { name, fields: [field] }
      throw new InvalidParametersError(`the model takes WAV or FLAC files, but ${source} has none; its columns are ${listNames(fields)}`)
    }
    if (single && named === undefined && (encoding === 'image' || encoding === 'array')) {
      // Formats name their only image or array differently.
      const labels = [...namedLabels, ...trainedLabels]
      const candidates = fields.filter(field => field.role !== 'label' && !labels.includes(field))
      const [field] = defaultInputs(candidates, false)[0]!.fields
      if (field?.type === 'image' || field?.type === 'array') return { name, fields: [field] }
      const wanted = encoding === 'image' ? 'images' : `arrays of the shape [${(input.settings as ArraySettings).shape.join(', ')}]`
      throw new InvalidParametersError(`the model takes ${wanted}, but ${source} has none; its columns are ${listNames(fields)}`)
    }
    const columns = `${missing.length === 1 ? 'column' : 'columns'} ${listNames(missing.map(column => ({ name: column })))}`
    const present = named === undefined ? `its columns are ${listNames(fields)}` : `--input names only ${listNames(named)}`
    throw new InvalidParametersError(`the model needs the ${columns}, which ${source} does not have; ${present}`)
  })

  if (labelMode === 'none') return { inputs, labels: [] }
  if (namedLabels.length > 0) return { inputs, labels: namedLabels }
  if (trainedLabels.length === preprocessing.label.fields.length) return { inputs, labels: trainedLabels }
  // In a table with other labels than the model's, a column called `class` or `y` may mean anything.
  const isTable = labelMode === 'described' && preprocessing.inputs.some(input => input.encoding === 'table')
  const unused = fields.filter(field => inputs.every(input => !input.fields.includes(field)) && (!isTable || field.role === 'label'))
  const labels = defaultLabels(unused)
  if (labels.length > 0 && labels[0]!.role !== 'label') note(`${listNames(labels)} is taken for the label; --label chooses another column`)
  return { inputs, labels }
}

/** Chooses the text for a model that does not know the names of its columns. Two columns may be a pair or not, so that is not guessed. */
function anyText(fields: Field[], labels: Field[], source: string, note: LabelContext['note']): Field[] {
  const texts = fields.filter(field => field.type === 'string')
  const others = texts.filter(field => !labels.includes(field) && !defaultLabels(texts).includes(field))
  const chosen = defaultInputs(others.length > 0 ? others : texts, true)[0]!.fields
  if (chosen.length !== 1) {
    const columns = `its columns are ${listNames(fields)}`
    throw new InvalidParametersError(`name the text column of ${source} with --input, or the two of a pair with --input A,B; ${columns}`)
  }
  if (others.length > 1) note(`${listNames(chosen)} is taken for the text; --input chooses another column, or a pair`)
  return chosen
}

/**
 * Returns the settings of a model's input for the given fields.
 *
 * @throws InvalidParametersError if the fields have another type or shape than those of the training data
 */
export function matchInput(input: Input, fields: Field[], source: string, context: LabelContext, cleaning?: Cleaning): Input {
  const names = fields.map(field => field.name)
  const field = fields[0]!
  let settings: unknown
  if (input.encoding === 'image') settings = matchImage(input.settings as ImageSettings, field, source, context)
  else if (input.encoding === 'audio') settings = matchAudio(input.settings as AudioSettings, field, source)
  else if (input.encoding === 'array') settings = matchArray(input.settings as ArraySettings, field, source)
  else if (input.encoding === 'table') {
    const rulesOf = cellRules(cleaning)
    const { columns } = input.settings as TableSettings
    settings = { columns: columns.map((column, i) => matchColumn(column, fields[i]!, source, context, rulesOf(column.name).classNames)) }
  } else {
    const other = fields.find(({ type }) => type !== 'string' && type !== 'number')
    if (other !== undefined) throw mismatch('text', other, source)
    settings = { ...(input.settings as object), fields: names }
  }
  return { ...input, fields: names, settings }
}

/**
 * Returns the input of a table with the means, deviations and categories of a model that is fine-tuned, whose layers expect them. It
 * returns undefined if the table has other columns, if its own settings are the same, or if the option `standardize` asks for its own.
 *
 * @param planned - the input as it would be for a new model
 */
export function keepPretrainedTable(
  pretrained: Input | undefined,
  planned: Input,
  fields: Field[],
  source: string,
  context: LabelContext
): Input | undefined {
  if (pretrained?.encoding !== 'table' || planned.encoding !== 'table' || context.options.has('standardize')) return undefined
  if (JSON.stringify(pretrained.settings) === JSON.stringify(planned.settings)) return undefined
  const [needed, used] = [pretrained, planned].map(input => (input.settings as TableSettings).columns.map(column => column.name))
  const matched = needed.flatMap(column => findField(fields, column) ?? [])
  if (matched.length < needed.length || used.some(column => matched.every(field => field.name !== column))) return undefined
  context.note(
    "the columns are encoded with the means, deviations and categories of the model's earlier training; " +
      '--data-option standardize=1 derives new ones from this data'
  )
  const input = matchInput({ ...pretrained, name: planned.name }, matched, source, context)
  for (const [i, column] of (input.settings as TableSettings).columns.entries()) {
    if (column.kind === 'category') column.categories = column.categories.map((category, _, all) => asType(category, matched[i]!.type, all))
  }
  return input
}

/** Returns whether two shapes have the same elements in the same order: they differ only in sizes of 1, or one of them is flat. */
export function sameLayout(a: number[], b: number[]): boolean {
  const [first, second] = [a, b].map(shape => shape.filter(size => size !== 1)) as [number[], number[]]
  return sampleSize(a) === sampleSize(b) && (first.length === 1 || second.length === 1 || first.join() === second.join())
}

function matchImage({ array, ...settings }: ImageSettings, field: Field, source: string, context: LabelContext): ImageSettings {
  const exif = context.options.flag('exif') ?? (array !== undefined || settings.exif)
  const marked = markPixels(field, false, { ...context, isClassic: false, note() {} })
  if (field.type !== 'image' && field.type !== 'array') throw mismatch('images', field, source)
  const axes = marked.pixels ?? ([2, 3].includes(field.shape?.length ?? 0) ? array?.axes : undefined)
  if (field.type === 'array' && axes === undefined) {
    throw mismatch(`images of the shape [${settings.channels}, ${settings.height}, ${settings.width}]`, field, source)
  }
  if (field.type === 'array' && field.elements !== 'uint8' && settings.range === undefined && array === undefined) {
    throw new InvalidParametersError(
      `the model takes images of bytes, but the arrays in ${quote(field.name)} of ${source} hold other numbers; store them as uint8`
    )
  }
  return { ...settings, field: field.name, exif, ...(axes && { array: { axes, bgr: field.bgr ?? false } }) }
}

function matchAudio(settings: AudioSettings, field: Field, source: string): AudioSettings {
  // Binary values are taken for sounds by their first few, which may be damaged or of another format.
  if (field.type !== 'audio' && field.type !== 'bytes') throw mismatch('WAV or FLAC files', field, source)
  return { ...settings, field: field.name }
}

function matchArray(settings: ArraySettings, field: Field, source: string): ArraySettings {
  const { shape = [-1] } = field
  const varies = shape.includes(-1) || settings.shape.includes(-1)
  if (field.type === 'array' && (varies || sameLayout(shape, settings.shape))) return { ...settings, field: field.name }
  throw mismatch(`arrays of the shape [${settings.shape.join(', ')}]`, field, source)
}

/** @param classNames - the names of the column's categories, if the training data stored them as indices */
function matchColumn(column: TableColumn, field: Field, source: string, { options }: LabelContext, classNames?: string[]): TableColumn {
  const { type, name, shape = [-1] } = field
  // The encoder checks each single value, because the type of a few rows says little. A column of nulls has any type.
  const isScalar = type === 'number' || type === 'string'
  if (column.kind === 'array') {
    const fits = isScalar || (type === 'array' && (shape.includes(-1) || sampleSize(shape) === column.mean.length))
    if (!fits) throw mismatch(`arrays of ${column.mean.length} numbers`, field, source)
  } else if (!isScalar) throw mismatch({ number: 'numbers', category: 'categories', date: 'dates' }[column.kind], field, source)

  if (column.kind === 'date') return { ...column, name, dateOrder: dateOrderOption(options) ?? column.dateOrder }
  const ownNames = field.classes?.names
  if (column.kind !== 'category' || ownNames === undefined) return { ...column, name }
  // The file holds indices into its own list of names. A category that is not in that list gets an index that no row has.
  const findName = textFinder(ownNames)
  const toIndex = (category: Category, position: number): Category => {
    const text = typeof category === 'number' ? classNames?.[category] : category
    return typeof text === 'string' ? (findName(text) ?? ownNames.length + position) : category
  }
  return { ...column, name, categories: column.categories.map(toIndex) }
}

/** Gives a category the type that it has in the data of a fine-tuned model, which is also the type of the exported model's input. */
function asType(category: Category, type: Field['type'], all: Category[]): Category {
  if (category === null) return null
  if (type === 'string') return String(category)
  if (typeof category === 'number' || category.trim() === '') return category
  const number = /^(true|false)$/i.test(category) ? Number(category.length === 4) : Number(category)
  return Number.isFinite(number) && !all.includes(String(number)) ? number : category
}

function mismatch(wanted: string, { name, type, shape }: Field, source: string): InvalidParametersError {
  const found = CONTENTS[type] + (type === 'array' && shape !== undefined ? ` of the shape [${shape.join(', ')}]` : '')
  return new InvalidParametersError(`the model takes ${wanted}, but ${quote(name)} in ${source} holds ${found}`)
}
