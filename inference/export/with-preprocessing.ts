// Puts a model's preprocessing in front of its graph, so that any ONNX runtime can run it on raw pixels, waveforms or the columns of a table.
import { create, toBinary } from '@bufbuild/protobuf'
import { InvalidParametersError } from '../../common/index.ts'
import type { ArraySettings, AudioSettings, ImageSettings, TableSettings } from '../../datasets/index.ts'
import { cleaningOf, DESCRIPTION_KEY, type ModelDescription } from '../../datasets/index.ts'
import { type DataType, encodeGraph, type GraphNode, integers, isStatic, type ValueType } from '../../models/index.ts'
import { decodeValue, type GraphProto, ModelProtoSchema, parse, StringStringEntryProtoSchema } from '../../models/onnx/format.ts'
import { fromAudio } from './audio-inputs.ts'
import { Front, PREFIX } from './front.ts'
import { fromTable } from './table-inputs.ts'

/** The metadata key of the class names, as a JSON list. */
const CLASS_NAMES_KEY = 'class_names'

/**
 * Returns a model that applies the description's preprocessing itself. It has no description any more, because its inputs differ.
 *
 * @param bytes - a model that gradmesh exported
 * @throws InvalidParametersError if the preprocessing cannot be expressed in ONNX
 */
export function withPreprocessing(bytes: Uint8Array, description: ModelDescription): Uint8Array {
  const model = parse(bytes)
  const graph = model.graph!
  const { inputs, tokenizer } = description.preprocessing
  const { labels, targets } = description
  const isText = labels.shape.length > 0 && !targets && description.classNames !== undefined && inputs[0]!.encoding === 'array'
  if (isText || tokenizer !== undefined || inputs.some(({ encoding }) => encoding === 'text')) {
    throw new InvalidParametersError(
      'ONNX has no operator that turns text into tokens; omit --with-preprocessing, and take the vocabulary or tokenizer from the description'
    )
  }
  if (description.preprocessing.windows !== undefined) {
    throw new InvalidParametersError('the windows of a time series cannot be made in ONNX; omit --with-preprocessing, and use mesh predict')
  }
  const dataInputs = graph.input.length > 1 && description.loss?.startsWith('output:') ? graph.input.slice(0, -1) : graph.input
  const front = new Front()
  const results = new Map<string, string>()
  for (const target of dataInputs) {
    const input = inputs.find(({ name }) => name === target.name) ?? (dataInputs.length === 1 ? inputs[0] : undefined)
    if (input === undefined) {
      throw new InvalidParametersError(
        `the model's inputs were trained from one joined row; train with --input ${target.name}=COLUMN, or omit --with-preprocessing`
      )
    }
    const wanted = decodeValue(target, 'input')
    let value: string
    if (input.encoding === 'image') value = fromImage(front, input.settings as ImageSettings, target.name, wanted.type)
    else if (input.encoding === 'audio') value = fromAudio(front, input.settings as AudioSettings, target.name)
    else if (input.encoding === 'table') value = fromTable(front, input.settings as TableSettings, cleaningOf(description))
    else value = fromArray(front, input.settings as ArraySettings, target.name, wanted)
    const sample = wanted.shape.slice(1)
    const shaped = isStatic(sample) ? front.op('Reshape', [value, front.ints(-1, ...sample)]) : value
    results.set(target.name, front.cast(shaped, wanted.type))
  }

  const before = front.graph.nodes.length
  const { scale } = description.preprocessing.label.settings as { scale?: number }
  const scores = graph.output[0]!.name
  if (scale !== undefined) {
    // The model has learned the targets divided by this scale.
    results.set(scores, `${PREFIX}unscaled`)
    front.op('Mul', [`${PREFIX}unscaled`, front.floats([scale], [])])
  }

  const added = parse(encodeGraph(front.graph)).graph!
  const computed = new Set([...graph.initializer.map(({ name }) => name), ...graph.node.flatMap(node => node.output)])
  // A column may have the name of a value in the model.
  const clashes = front.graph.inputs.filter(name => computed.has(name)).map((name): [string, string] => [name, `model/${name}`])
  graph.input = [...added.input, ...graph.input.slice(dataInputs.length)]
  rename(graph, new Map([...results, ...clashes]))
  graph.node = [...added.node.slice(0, before), ...graph.node, ...added.node.slice(before)]
  if (scale !== undefined) {
    graph.output[0]!.name = scores
    graph.node.at(-1)!.output = [scores]
  }
  const classNames = description.classNames && { key: CLASS_NAMES_KEY, value: JSON.stringify(description.classNames) }
  model.metadataProps = model.metadataProps.filter(({ key }) => key !== DESCRIPTION_KEY && key !== 'data')
  if (classNames !== undefined) model.metadataProps.push(create(StringStringEntryProtoSchema, classNames))
  return toBinary(ModelProtoSchema, model)
}

/** Takes images of any size as `[N, height, width, channels]`, in red, green, blue order. */
function fromImage(front: Front, settings: ImageSettings, name: string, wanted: DataType): string {
  const { channels, range, bgr, mean, std } = settings
  const raw = front.input(name, range === undefined ? 'uint8' : 'float32', ['height', 'width', channels])
  let image = front.cast(front.op('Transpose', [raw], { perm: [0, 3, 1, 2] }), 'float32')
  if (range !== undefined) {
    image = front.op('Mul', [front.op('Sub', [image, front.floats([range[0]])]), front.floats([255 / (range[1] - range[0])])])
  }
  image = cropCentre(front, resized(front, image, settings), settings)
  if (bgr) image = front.op('Gather', [image, front.ints(2, 1, 0)], { axis: 1 })
  // A model with an integer input was trained on the bytes themselves.
  if (integers.has(wanted)) return image
  return front.op('Div', [front.op('Sub', [image, front.floats(mean, [channels, 1, 1])]), front.floats(std, [channels, 1, 1])])
}

/** Computes the sizes of `resizedSize` in the graph. */
function resized(front: Front, image: string, { resize, height, width, range, inAdvance }: ImageSettings): string {
  if (resize === 'none') return image
  let size: string
  if (resize !== 'cover' && 'height' in resize) size = front.ints(resize.height, resize.width)
  else {
    const least = resize === 'cover' ? front.ints(height, width) : front.ints(resize.shorterSide, resize.shorterSide)
    const swapped = (pair: string) => front.op('Gather', [pair, front.ints(1, 0)])
    const given = front.op('Shape', [image], { start: 2 })
    // Each side has its least size, or the size that results when the other side has its least size, whichever is greater.
    size = front.op('Max', [least, front.op('Div', [front.op('Mul', [swapped(least), given]), swapped(given)])])
  }
  const sizes = front.op('Concat', [front.op('Shape', [image], { end: 2 }), size], { axis: 0 })
  // The readers that decode in advance use a Lanczos filter, to which ONNX's cubic one comes closest.
  const filter: GraphNode['attributes'] = inAdvance?.height === undefined ? { mode: 'linear' } : { mode: 'cubic' }
  const result = front.op('Resize', [image, '', '', sizes], { ...filter, antialias: 1, exclude_outside: 1 })
  return range === undefined ? front.op('Clip', [front.op('Round', [result]), front.floats([0], []), front.floats([255], [])]) : result
}

/** Crops or pads with black. The offset is half of the spare pixels, rounded as torchvision does. */
function cropCentre(front: Front, image: string, { height, width }: ImageSettings): string {
  const spare = front.op('Sub', [front.op('Shape', [image], { start: 2 }), front.ints(height, width)])
  const roundsUp = front.op('Equal', [front.op('Mod', [spare, front.ints(4)], { fmod: 1 }), front.ints(3)])
  const offset = front.op('Add', [front.op('Div', [spare, front.ints(2)]), front.cast(roundsUp, 'int64')])
  const none = front.ints(0, 0)
  const pads = front.op('Concat', [none, front.op('Neg', [offset]), none, front.op('Sub', [offset, spare])], { axis: 0 })
  return front.op('Pad', [image, pads])
}

function fromArray(front: Front, { shape, channelsLast }: ArraySettings, name: string, { type }: ValueType): string {
  const raw = front.input(
    name,
    type,
    shape.map(size => (size === -1 ? 'length' : size))
  )
  return channelsLast ? front.op('Transpose', [raw], { perm: [0, 3, 1, 2] }) : raw
}

function rename(graph: GraphProto, names: Map<string, string>): void {
  const renamed = (name: string) => names.get(name) ?? name
  for (const node of graph.node) Object.assign(node, { input: node.input.map(renamed), output: node.output.map(renamed) })
  for (const value of [...graph.initializer, ...graph.output, ...graph.valueInfo]) value.name = renamed(value.name)
}
