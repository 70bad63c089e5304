import { InvalidParametersError } from '../common/index.ts'
import { fromBasic, withHoldOut, withIgnoredLabel } from './basic-dataset.ts'
import { ignoreLabelOption } from './encodings/labels.ts'
import { openCifar } from './formats/cifar.ts'
import { openFashionMnist } from './formats/fashion-mnist.ts'
import { openIdxFolder } from './formats/idx-folder.ts'
import { IMAGE_PARAMETERS, openImages } from './formats/image-folder.ts'
import { formats } from './formats/index.ts'
import { openLmdbFolder } from './formats/lmdb-folder.ts'
import { LENGTHS } from './formats/text/windows.ts'
import { UriOptions } from './options.ts'
import { MAX_SAMPLES } from './order.ts'
import { holdOutOption } from './selection.ts'
import { COLOUR_SCALE, GREY_SCALING } from './splits.ts'
import { findFolder } from './storage/files.ts'
import { isRemote } from './storage/index.ts'
import { MAX_SEED, openSynthetic, type SyntheticKind } from './synthetic/dataset.ts'
import { DIGITS_SHAPE, digitGenerator } from './synthetic/digits.ts'
import { openFables } from './synthetic/fables.ts'
import { SHAPES32_SHAPE, shapeGenerator, shapes32Classes } from './synthetic/shapes32.ts'
import { withTransforms } from './transforms/dataset.ts'
import type { BasicDataset, Dataset, OpenOptions } from './types.ts'
import { type DatasetUri, formatUri, joinUri, type UriParts, withOptions } from './uri.ts'

/** A dataset that is generated, or decoded completely when it is opened. */
interface BasicKind {
  /** The bounds of its integer parameters. */
  parameters: Record<string, { min: number; max: number }>
  /** Returns undefined if the files need the streaming reader of the same name. */
  open(uri: DatasetUri, options: OpenOptions): Promise<BasicDataset | undefined>
}

const digits: SyntheticKind = {
  version: 1,
  shape: DIGITS_SHAPE,
  classes: 10,
  scaling: GREY_SCALING,
  train: 12_000,
  test: 2000,
  createGenerator: digitGenerator
}

const shapes32: SyntheticKind = {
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

const builtIn = new Map<string, BasicKind>([
  ['digits', { parameters: syntheticParameters, open: (uri, options) => openSynthetic(uri, digits, options) }],
  ['shapes32', { parameters: syntheticParameters, open: (uri, options) => openSynthetic(uri, shapes32, options) }],
  ['fables', { parameters: { ...syntheticParameters, length: LENGTHS }, open: openFables }],
  ['fashion-mnist', { parameters: {}, open: (uri, options) => openFashionMnist(formatUri(uri), options) }]
])

/**
 * The readers for a local path with a prefix and no other options than these. They derive the values and the digest from all samples, which
 * runs that were started with gradmesh 0.1.0 depend on.
 */
const decodedInAdvance = new Map<string, BasicKind>([
  [
    'idx',
    {
      parameters: { classes: { min: 1, max: 256 } },
      open: async (uri, options) =>
        openIdxFolder(formatUri(uri), await findFolder(uri.path!, options.dataRoots), uri.parameters.get('classes') ?? 10, options)
    }
  ],
  [
    'cifar',
    { parameters: {}, open: async (uri, options) => openCifar(formatUri(uri), await findFolder(uri.path!, options.dataRoots), options) }
  ],
  ['images', { parameters: IMAGE_PARAMETERS, open: openImages }],
  ['lmdb', { parameters: {}, open: (uri, options) => openLmdbFolder(formatUri(uri), uri.path!, options) }]
])

/** Returns whether a URI names a built-in dataset with no options that make reading a batch take time. */
export function isPlainBuiltIn({ prefix, location, options }: UriParts): boolean {
  const kind = prefix === undefined ? builtIn.get(location) : undefined
  return kind !== undefined && hasOnlyParameters(kind, options)
}

/** Opens a built-in dataset or one that is decoded in advance. It returns undefined for a URI whose files are read on demand. */
export async function openBasic(uri: UriParts, options: OpenOptions): Promise<Dataset | undefined> {
  const { prefix, location } = uri
  if (prefix !== undefined && builtIn.has(prefix)) throw new InvalidParametersError(`'${prefix}' is built in and takes no folder`)
  const kind = prefix === undefined ? builtIn.get(location) : decodedInAdvance.get(prefix)
  if (kind === undefined) return undefined
  if (formats.some(format => format.name === prefix)) {
    const local = !isRemote(location) && options.shared === undefined && options.manifest === undefined
    if (!local || !hasOnlyParameters(kind, uri.options)) return undefined
  }

  const given = new UriOptions(uri.options, joinUri(uri))
  const read = Object.entries(kind.parameters).map(([name, { min, max }]) => [name, given.integer(name, min, max)] as const)
  const values = new Map(read)
  const parameters = new Map(uri.options.flatMap(([name]) => (values.has(name) ? [[name, values.get(name)!] as const] : [])))
  const rule = holdOutOption(given)
  const ignored = ignoreLabelOption(given)
  const basic = await kind.open(
    prefix === undefined ? { name: location, parameters } : { name: prefix, path: location, parameters },
    options
  )
  if (basic === undefined) return undefined
  const dataset = fromBasic(withIgnoredLabel(rule === undefined ? basic : withHoldOut(basic, rule), ignored), prefix ?? location)
  try {
    const transformed = prefix === undefined ? withTransforms(dataset, given) : dataset
    given.checkAllRead()
    const others = uri.options.filter(([name]) => !values.has(name))
    return { ...transformed, uri: withOptions(basic.uri, others), portable: hasOnlyParameters(kind, uri.options) }
  } catch (error) {
    await dataset.close()
    throw error
  }
}

function hasOnlyParameters({ parameters }: BasicKind, options: UriParts['options']): boolean {
  return options.every(([name]) => name === 'validation' || Object.hasOwn(parameters, name))
}
