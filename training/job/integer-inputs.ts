// An input that takes integers, such as the ids for an embedding, would cut scaled values down to a few whole numbers.
import { InvalidParametersError } from '../../common/index.ts'
import {
  columnWidth,
  type DataBatch,
  type DatasetInfo,
  describeDataset,
  type ImageSettings,
  isStandardized,
  type Preprocessing,
  parseUri,
  sampleSize,
  type TableColumn,
  type TableSettings
} from '../../datasets/index.ts'
import { isJoinedRow } from '../model/inputs.ts'

/** Batches hold float32, which has every whole number up to this one. */
const MAX_EXACT = 2 ** 24

/** An input of a model, as far as its file describes it. */
export interface ModelInput {
  name: string
  isInteger: boolean
  /** The shape of a sample, with −1 for a size that varies. */
  shape: number[]
}

/** An integer input, the data that it gets, and for a table its columns with their positions in a row. */
interface Feed {
  name: string
  source: Preprocessing['inputs'][0]
  columns: { column: TableColumn; position: number }[]
}

/**
 * Returns the data options with which the model's integer inputs get the values of the files. There are none if they already do.
 *
 * @param undoesImageScaling - whether the engine itself gives an integer input the bytes of images that have a `scaling`
 * @throws InvalidParametersError if an integer input gets dates or sound, or images whose scaling the user has chosen
 */
export function integerInputOptions(inputs: ModelInput[], dataset: DatasetInfo, undoesImageScaling: boolean): [string, string][] {
  const given = parseUri(dataset.uri).options
  const unscaled = new Set<string>()
  let needsBytes = false
  for (const { name, source, columns } of feedsOf(inputs, dataset)) {
    if (source.encoding === 'audio') throw refusal(name, 'sound')
    for (const { column } of columns) {
      if (column.kind === 'date') throw refusal(name, `the features of the dates in '${column.name}'`)
      if (isStandardized(column)) unscaled.add(column.name)
    }
    if (!isScaledImage(source) || (undoesImageScaling && dataset.scaling !== undefined)) continue
    const chosen = given.find(([option]) => ['mean', 'std', 'normalize'].includes(option))
    if (chosen !== undefined) throw refusal(name, 'scaled images', `remove the option '${chosen[0]}'`)
    needsBytes = true
  }
  const earlier = given.flatMap(([option, value]) => (option === 'unscaled' && unscaled.size > 0 ? [value] : []))
  const options = [...earlier, ...unscaled].map((name): [string, string] => ['unscaled', name])
  if (needsBytes) options.push(['mean', '0'], ['std', String(1 / 255)])
  return options
}

/** @throws InvalidParametersError if the batch has a fraction, or a number that has been rounded, in a column of an integer input */
export function checkWholeNumbers(inputs: ModelInput[], dataset: DatasetInfo, batch: Pick<DataBatch, 'inputs'>): void {
  for (const { name, source, columns } of feedsOf(inputs, dataset)) {
    const { data, shape } = batch.inputs[source.name]!
    for (const { column, position } of columns) {
      for (let i = position; i < data.length; i += shape.at(-1)!) {
        if (!Number.isInteger(data[i])) throw refusal(name, `the fractions in column '${column.name}'`, 'give those an input of floats')
        if (Math.abs(data[i]!) > MAX_EXACT) throw refusal(name, `numbers above 2^24 from '${column.name}'`, 'number the ids from 0')
      }
    }
  }
}

/** Says what the dataset scales, so that an engine can refuse a model that turns those values into integers. */
export function scaledKind(dataset: DatasetInfo): 'table' | 'image' | undefined {
  const { inputs } = describeDataset(dataset).preprocessing
  if (inputs.some(input => columnsOf(input).some(isStandardized))) return 'table'
  return inputs.some(isScaledImage) ? 'image' : undefined
}

function feedsOf(inputs: ModelInput[], dataset: DatasetInfo): Feed[] {
  if (inputs.every(input => !input.isInteger)) return []
  const encoded = describeDataset(dataset).preprocessing.inputs
  const isJoined = inputs.length > 1 && isJoinedRow(dataset)
  let end = 0
  return inputs.flatMap(({ name, isInteger, shape }) => {
    const start = isJoined ? end : 0
    end = isJoined ? start + Math.abs(sampleSize(shape)) : Number.POSITIVE_INFINITY
    const source = encoded.find(input => input.name === name) ?? (inputs.length === 1 || isJoined ? encoded[0] : undefined)
    // Only the row of a table can be divided among inputs of several types.
    if (!isInteger || source === undefined || (isJoined && (source.encoding !== 'table' || dataset.shape.length > 1))) return []
    let next = 0
    const columns = columnsOf(source).flatMap(column => {
      const position = next
      next += columnWidth(column)
      return position < end && next > start ? [{ column, position }] : []
    })
    return [{ name, source, columns }]
  })
}

function columnsOf({ encoding, settings }: Feed['source']): TableColumn[] {
  return encoding === 'table' ? (settings as TableSettings).columns : []
}

function isScaledImage({ encoding, settings }: Feed['source']): boolean {
  const { mean, std } = settings as ImageSettings
  return encoding === 'image' && (mean.some(value => value !== 0) || std.some(value => Math.abs(value - 1) > 1e-5))
}

function refusal(input: string, what: string, advice = 'give the model an input of floats'): InvalidParametersError {
  return new InvalidParametersError(`the model's input '${input}' takes integers, but it would get ${what}; ${advice}`)
}
