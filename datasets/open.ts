import { fromBasic } from './basic-dataset.ts'
import { openCifar } from './formats/cifar.ts'
import { openFashionMnist } from './formats/fashion-mnist.ts'
import { openIdxFolder } from './formats/idx-folder.ts'
import { IMAGE_PARAMETERS, openImages } from './formats/image-folder.ts'
import { openLmdbFolder } from './formats/lmdb-folder.ts'
import { openNpyFolder } from './formats/npy-folder.ts'
import { LENGTHS, openText } from './formats/text.ts'
import { MAX_SAMPLES } from './order.ts'
import { throwIfAborted } from './pace.ts'
import { COLOUR_SCALE, GREY_SCALING } from './splits.ts'
import { findFolder } from './storage/files.ts'
import { MAX_SEED, openSynthetic, type SyntheticKind } from './synthetic/dataset.ts'
import { DIGITS_SHAPE, digitGenerator } from './synthetic/digits.ts'
import { openFables } from './synthetic/fables.ts'
import { SHAPES32_SHAPE, shapeGenerator } from './synthetic/shapes32.ts'
import type { BasicDataset, Dataset, OpenOptions } from './types.ts'
import { type DatasetUri, formatUri, parseUri, type UriForm } from './uri.ts'
import { holdOut, VALIDATION } from './validation.ts'

interface Kind extends UriForm {
  open(uri: DatasetUri, options: OpenOptions): Promise<BasicDataset>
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

const kinds: ReadonlyMap<string, Kind> = new Map<string, Kind>([
  ['digits', { parameters: syntheticParameters, open: (uri, options) => openSynthetic(uri, digits, options) }],
  ['shapes32', { parameters: syntheticParameters, open: (uri, options) => openSynthetic(uri, shapes32, options) }],
  ['fables', { parameters: { ...syntheticParameters, length: LENGTHS }, open: openFables }],
  ['text', { path: 'FILE', parameters: { length: LENGTHS }, open: openText }],
  ['fashion-mnist', { parameters: {}, open: (uri, options) => openFashionMnist(formatUri(uri), options) }],
  [
    'idx',
    {
      path: 'DIR',
      parameters: { classes: { min: 1, max: 256 } },
      open: async (uri, options) =>
        openIdxFolder(formatUri(uri), await findFolder(uri.path!, options.dataRoots), uri.parameters.get('classes') ?? 10, options)
    }
  ],
  [
    'cifar',
    {
      path: 'DIR',
      parameters: {},
      open: async (uri, options) => openCifar(formatUri(uri), await findFolder(uri.path!, options.dataRoots), options)
    }
  ],
  ['images', { path: 'DIR', parameters: IMAGE_PARAMETERS, open: openImages }],
  [
    'npy',
    {
      path: 'DIR',
      parameters: {},
      open: async (uri, options) => openNpyFolder(formatUri(uri), await findFolder(uri.path!, options.dataRoots), options)
    }
  ],
  [
    'lmdb',
    {
      path: 'DIR',
      parameters: {},
      open: async (uri, options) => openLmdbFolder(formatUri(uri), uri.path!, options)
    }
  ]
])

/** The URI forms, extended with the parameters that every dataset accepts. */
const forms: ReadonlyMap<string, UriForm> = new Map(
  Array.from(kinds, ([name, kind]) => [name, { ...kind, parameters: { ...kind.parameters, validation: VALIDATION } }])
)

/** The values that `--data` accepts, as shown in help text. */
export const datasetNames: string[] = Array.from(kinds, ([name, kind]) => (kind.path === undefined ? name : `${name}:${kind.path}`))

/**
 * Opens the dataset that `uri` specifies:
 *
 * - `digits[?train=N&test=M&seed=S]`: synthetic digits that look handwritten, 28×28 greyscale
 * - `shapes32[?train=N&test=M&seed=S]`: synthetic coloured shapes and textures, 32×32×3
 * - `fables[?train=N&test=M&seed=S&length=L]`: synthetic text, with L characters per sample
 * - `text:FILE[?length=L]`: a UTF-8 text file, whose last tenth is the test split
 * - `fashion-mnist`: Fashion-MNIST, if it is installed on this machine
 * - `idx:DIR[?classes=N]`: a folder with MNIST's file names, plain or gzip
 * - `cifar:DIR`: a folder with the binary version of CIFAR-10
 * - `images:DIR[?height=H&width=W&channels=1]`: images in one folder per class; `images:TRAIN,TEST`: two such folders, or two list files
 * - `npy:DIR`: a folder with the NumPy arrays x_train, y_train, x_test and y_test, whose labels are classes or regression targets
 * - `lmdb:DIR`: a folder with Caffe's training and test databases; `lmdb:TRAIN,TEST`: the paths of the two databases
 *
 * Every dataset also accepts `validation=N`, which holds out one in N training samples and evaluates on those instead of the test split.
 *
 * Opening a dataset blocks the event loop for at most about 5 ms at a time.
 *
 * @throws InvalidParametersError for an invalid URI or path, NotFoundError for a missing folder or file, MalformedError or TooLargeError
 * for an invalid file, and AbortedError if the signal is aborted
 */
export async function openDataset(uri: string, options: OpenOptions = {}): Promise<Dataset> {
  const parsed = parseUri(uri, forms)
  throwIfAborted(options.signal, `opening ${parsed.name}`)
  const every = parsed.parameters.get('validation')
  parsed.parameters.delete('validation')
  const dataset = await kinds.get(parsed.name)!.open(parsed, options)
  return fromBasic(every === undefined ? dataset : holdOut(dataset, every), parsed.name)
}
