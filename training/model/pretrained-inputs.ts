/** A model that gradmesh has trained describes its preprocessing. Its layers expect the same inputs when it is fine-tuned. */
import {
  type AudioSettings,
  audioOptions,
  type DatasetInfo,
  DESCRIPTION_KEY,
  describeDataset,
  type ImageSettings,
  type Preprocessing,
  parseDescription,
  type TableSettings
} from '../../datasets/index.ts'
import { readOnnxMetadata } from '../../models/index.ts'

type Input = Preprocessing['inputs'][0]

/** Means and deviations of images that differ by less than this, on the scale of 0 to 255, count as equal. */
const PIXEL_TOLERANCE = 0.01

/**
 * Returns how the inputs of a job's model were prepared when it was trained, or undefined if it does not say.
 *
 * @throws MalformedError if its description is damaged or too new
 */
export async function pretrainedInputsOf(path: string, engine: string | undefined): Promise<Input[] | undefined> {
  if (engine !== undefined || !/\.onnx$/i.test(path)) return undefined
  const json = await readOnnxMetadata(path, DESCRIPTION_KEY)
  return json === undefined ? undefined : parseDescription(json, `the description in ${path}`).preprocessing.inputs
}

/** Returns a warning for each input that the dataset prepares in another way than the model's earlier training did. */
export function preprocessingWarnings(pretrained: Input[] | undefined, dataset: DatasetInfo): string[] {
  if (pretrained === undefined) return []
  return describeDataset(dataset).preprocessing.inputs.flatMap((input, i) => {
    const earlier = pretrained[i]
    if (earlier?.encoding !== input.encoding) return []
    if (input.encoding === 'image') return imageWarning(earlier.settings as ImageSettings, input.settings as ImageSettings) ?? []
    if (input.encoding === 'audio') return audioWarning(earlier.settings as AudioSettings, input.settings as AudioSettings) ?? []
    if (input.encoding === 'table') return tableWarning(earlier.settings as TableSettings, input.settings as TableSettings) ?? []
    const [before, now] = [earlier, input].map(({ settings }) => JSON.stringify((settings as { tokenizer?: unknown }).tokenizer))
    return before === now
      ? []
      : 'the model was trained with another tokenizer; pass that one as --tokenizer, or its tokens change their meaning'
  })
}

function imageWarning(earlier: ImageSettings, now: ImageSettings): string | undefined {
  const isClose = (key: 'mean' | 'std') => earlier[key].every((value, c) => Math.abs(value - now[key][c]!) < PIXEL_TOLERANCE)
  if (earlier.channels === now.channels && earlier.bgr === now.bgr && isClose('mean') && isClose('std')) return undefined
  const list = (values: number[]) => (earlier.bgr ? values.toReversed() : values).map(value => Number((value / 255).toFixed(6))).join(',')
  const options = [
    ...(earlier.channels === now.channels ? [] : [`channels=${earlier.channels}`]),
    ...(earlier.bgr === now.bgr ? [] : [`bgr=${Number(earlier.bgr)}`]),
    `mean=${list(earlier.mean)}`,
    `std=${list(earlier.std)}`
  ]
  const flags = options.map(option => `--data-option ${option}`).join(' ')
  return `the model was trained on images that were scaled differently; to scale these in the same way, pass ${flags}`
}

function audioWarning(earlier: AudioSettings, now: AudioSettings): string | undefined {
  const [before, after] = [earlier, now].map(audioOptions)
  if (before.join() === after.join()) return undefined
  const flags = before.map(option => `--data-option ${option}`).join(' ')
  return `the model was trained on sound that was prepared differently; to prepare this in the same way, pass ${flags}`
}

function tableWarning(earlier: TableSettings, now: TableSettings): string | undefined {
  // Another file may spell a column's name differently, or store its categories as another type.
  const [before, after] = [earlier, now].map(({ columns }) =>
    JSON.stringify(columns.map(({ name: _, ...column }) => (column.kind === 'category' ? column.categories.length : column)))
  )
  if (before === after) return undefined
  const names = earlier.columns.slice(0, 10).map(column => `'${column.name}'`)
  return (
    'the columns are scaled or ordered differently than when the model was trained; to encode them in the same way, give the data ' +
    `exactly the model's input columns (${names.join(', ')}${earlier.columns.length > names.length ? ', …' : ''}), ` +
    'and omit the option standardize'
  )
}
