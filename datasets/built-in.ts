import { InvalidParametersError } from '../common/index.ts'
import { fromBasic, withHoldOut, withIgnoredLabel } from './basic-dataset.ts'
import { ignoreLabelOption } from './encodings/labels.ts'
import { openFashionMnist } from './fashion-mnist.ts'
import { LENGTHS } from './formats/text/windows.ts'
import { UriOptions } from './options.ts'
import { MAX_SAMPLES } from './order.ts'
import { holdOutOption } from './selection.ts'
import { COLOUR_SCALE, GREY_SCALING } from './splits.ts'
import { MAX_SEED, openSynthetic, type SyntheticKind } from './synthetic/dataset.ts'
import { DIGITS_SHAPE, digitGenerator } from './synthetic/digits.ts'
import { openFables } from './synthetic/fables.ts'
import { openGaussianMixture } from './synthetic/gaussian-mixture.ts'
import { SHAPES32_SHAPE, shapeGenerator, shapes32Classes } from './synthetic/shapes32.ts'
import { withTransforms } from './transforms/dataset.ts'
import type { BasicDataset, Dataset, OpenOptions } from './types.ts'
import { type BuiltInParameters, joinUri, parseUri, type UriParts, withOptions } from './uri.ts'

interface BuiltInKind {
  /** The bounds of its integer parameters. */
  parameters: Record<string, { min: number; max: number }>
  open(parameters: BuiltInParameters, options: OpenOptions): Promise<BasicDataset>
}

const digits: SyntheticKind = {
  name: 'digits',
  version: 1,
  shape: DIGITS_SHAPE,
  classes: 10,
  scaling: GREY_SCALING,
  train: 12_000,
  test: 2000,
  createGenerator: digitGenerator
}

const shapes32: SyntheticKind = {
  name: 'shapes32',
  version: 1,
  shape: SHAPES32_SHAPE,
  classes: 10,
  classNames: shapes32Classes,
  scaling: { mean: [96, 96, 96], scale: COLOUR_SCALE },
  train: 10_000,
  test: 2000,
  createGenerator: shapeGenerator
}

const syntheticParameters = {
  train: { min: 1, max: MAX_SAMPLES },
  test: { min: 1, max: MAX_SAMPLES },
  seed: { min: 0, max: MAX_SEED - 1 }
}

const builtIn = new Map<string, BuiltInKind>([
  ['digits', { parameters: syntheticParameters, open: (given, options) => openSynthetic(digits, given, options) }],
  ['shapes32', { parameters: syntheticParameters, open: (given, options) => openSynthetic(shapes32, given, options) }],
  ['fables', { parameters: { ...syntheticParameters, length: LENGTHS }, open: openFables }],
  ['fashion-mnist', { parameters: {}, open: (_, options) => openFashionMnist(options) }],
  ['gaussian-mixture', { parameters: syntheticParameters, open: openGaussianMixture }]
])

/** Returns whether a URI names a built-in dataset with no options that make reading a batch take time. */
export function isPlainBuiltIn({ prefix, location, options }: UriParts): boolean {
  const kind = prefix === undefined ? builtIn.get(location) : undefined
  return kind !== undefined && hasOnlyParameters(kind, options)
}

/** Whether a dataset's URI names a path or a URL. */
export function namesLocations(uri: string): boolean {
  return !isPlainBuiltIn(parseUri(uri))
}

/** Opens a dataset whose location, or by mistake whose prefix, is one of the built-in names. */
export async function openBuiltIn(uri: UriParts, options: OpenOptions): Promise<Dataset> {
  const { prefix, location } = uri
  if (prefix !== undefined) throw new InvalidParametersError(`'${prefix}' is built in and takes no folder`)
  const kind = builtIn.get(location)!
  const given = new UriOptions(uri.options, joinUri(uri))
  const read = Object.entries(kind.parameters).map(([name, { min, max }]) => [name, given.integer(name, min, max)] as const)
  const rule = holdOutOption(given)
  const ignored = ignoreLabelOption(given)
  const basic = await kind.open(Object.fromEntries(read), options)
  const dataset = fromBasic(withIgnoredLabel(rule === undefined ? basic : withHoldOut(basic, rule), ignored), location)
  const transformed = withTransforms(dataset, given)
  given.checkAllRead()
  const others = uri.options.filter(([name]) => !Object.hasOwn(kind.parameters, name))
  return { ...transformed, uri: withOptions(basic.uri, others), portable: hasOnlyParameters(kind, uri.options) }
}

function hasOnlyParameters({ parameters }: BuiltInKind, options: UriParts['options']): boolean {
  return options.every(([name]) => name === 'validation' || Object.hasOwn(parameters, name))
}
