import { createHash } from 'node:crypto'
import { checkFormatVersion, MalformedError, parseJson } from '../common/index.ts'
import type { ArraySettings } from './encodings/array.ts'
import type { ImageSettings } from './encodings/image-settings.ts'
import { encodings } from './encodings/index.ts'
import type { LabelSettings } from './encodings/labels.ts'
import type { TableColumn } from './encodings/table.ts'
import { printable } from './options.ts'
import { tableColumns } from './records/plan-cleaning.ts'
import type { DatasetInfo, ModelDescription, Preprocessing } from './types.ts'

/** Version 2 adds dates, lists of labels, windows and sound, and version 3 a time axis and centred targets. */
const DESCRIPTION_VERSION = 3

/** The key of the description in an ONNX model's metadata. */
export const DESCRIPTION_KEY = 'gradmesh.description'

/** The name of the description in a run folder. An engine may call the model itself `model.json`. */
export const DESCRIPTION_FILE = 'model.description.json'

/** Describes a model that is trained on a dataset. The URI contains no credentials, because `openDataset` refuses them. */
export function describeDataset(dataset: DatasetInfo, loss?: string): ModelDescription {
  const { uri, inputs, labels, classes, targets, classNames, preprocessing } = dataset
  return {
    version: DESCRIPTION_VERSION,
    data: uri,
    inputs,
    labels,
    classes,
    ...(targets && { targets }),
    ...(classNames && { classNames }),
    preprocessing: {
      ...preprocessing,
      inputs: preprocessing?.inputs ?? [basicInput(dataset)],
      label: preprocessing?.label.settings ? preprocessing.label : basicLabel(dataset)
    },
    ...(dataset.contents && { contents: dataset.contents }),
    ...(loss !== undefined && { loss })
  }
}

/**
 * Parses the text of `model.description.json`, or of the description in an ONNX model's metadata.
 *
 * @param source - names the text in messages
 * @throws MalformedError if it is not a description, or one that this release cannot apply
 */
export function parseDescription(json: string, source = "the model's description"): ModelDescription {
  const invalid = (why: string) => new MalformedError(`${source} is damaged: ${why}`)
  let description: Partial<ModelDescription> | null
  try {
    description = parseJson(json)
  } catch {
    throw invalid('it is not JSON')
  }
  checkFormatVersion(source, description?.version, DESCRIPTION_VERSION)
  const { data, inputs, labels, classes, classNames = [], preprocessing } = description ?? {}
  const cleaning = preprocessing?.cleaning
  const valid = {
    data: typeof data === 'string',
    inputs: Array.isArray(inputs) && inputs.length > 0 && inputs.every(input => Array.isArray(input?.shape)),
    labels: Array.isArray(labels?.shape),
    classes: Number.isInteger(classes),
    classNames: Array.isArray(classNames),
    preprocessing:
      Array.isArray(preprocessing?.inputs) &&
      [...preprocessing.inputs, preprocessing.label].every(part => Array.isArray(part?.fields) && part.settings instanceof Object),
    windows: preprocessing?.windows === undefined || Number.isInteger(preprocessing.windows?.length),
    cleaning: cleaning === undefined || (Array.isArray(cleaning?.missing) && Array.isArray(cleaning.columns))
  }
  const wrong = Object.entries(valid).find(([, isValid]) => !isValid)
  if (wrong !== undefined) throw invalid(`'${wrong[0]}' is missing or invalid`)
  const unknown = preprocessing!.inputs.find(input => !encodings.some(encoding => encoding.name === input.encoding))
  if (unknown === undefined) return description as ModelDescription
  throw new MalformedError(`${source} uses the encoding '${printable(String(unknown.encoding))}', which is unknown; upgrade gradmesh`)
}

/** Hashes the parts of a dataset's preprocessing that a trained model depends on, so that a resumed run can tell which have changed. */
export function preprocessingDigests(dataset: DatasetInfo): Record<'columns' | 'scaling' | 'roundedScaling' | 'classes', string> {
  const { preprocessing, classNames } = describeDataset(dataset)
  const digest = (keys: string[], value: unknown) => createHash('sha256').update(JSON.stringify(value, keys)).digest('hex').slice(0, 16)
  const settings = preprocessing.inputs.map(input => input.settings)
  const scaling = (inputs: unknown[]) =>
    digest(['columns', 'mean', 'std', 'bgr', 'scale', 'centers', 'scales'], [...inputs, preprocessing.label.settings])
  const rounded = preprocessing.inputs.map(input =>
    input.encoding === 'table' ? tableColumns([input]).map(roundedStatistics) : input.settings
  )
  return {
    columns: digest(['columns', 'name', 'categories', 'missingIndicator', 'hasTime', 'dateOrder'], settings),
    scaling: scaling(settings),
    roundedScaling: scaling(rounded),
    classes: digest(['tokenizer'], [classNames, preprocessing, ...settings])
  }
}

/** Drops the last bits of a column's statistics, which depend on the order of the rows. */
function roundedStatistics(column: TableColumn): { mean?: number[]; std?: number[] } {
  if (column.kind === 'category') return {}
  const std = [column.std].flat()
  // A mean is measured in deviations, because one that is nearly 0 has no exact digits of its own.
  return { mean: [column.mean].flat().map((mean, i) => Math.round((mean / std[i]) * 2 ** 20)), std: std.map(Math.fround) }
}

/** Expresses the input of a built-in dataset as the settings of an encoding. */
function basicInput({ inputs, shape, scaling, bgr = false, positions, classes }: DatasetInfo): Preprocessing['inputs'][0] {
  const { name } = inputs[0]!
  if (scaling === undefined || shape.length !== 3) {
    const settings: ArraySettings = { field: name, type: 'float32', shape, ...(positions !== undefined && { vocabulary: classes }) }
    return { encoding: 'array', name, fields: [name], settings }
  }
  const [channels, height, width] = shape as [number, number, number]
  const settings: ImageSettings = {
    field: 'image',
    exif: true,
    channels,
    height,
    width,
    resize: 'cover',
    bgr,
    mean: Array.from({ length: channels }, (_, c) => scaling.mean[c] ?? 0),
    std: new Array<number>(channels).fill(1 / scaling.scale),
    augment: {}
  }
  return { encoding: 'image', name, fields: ['image'], settings }
}

function basicLabel({ targets, classes, labels, classNames }: DatasetInfo): Preprocessing['label'] {
  const settings: LabelSettings = {
    kind: targets ? 'target' : 'index',
    classes,
    shape: labels.shape,
    ...(classNames && { names: classNames })
  }
  return { fields: ['label'], settings }
}
