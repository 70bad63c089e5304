import { NotFoundError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { type Folder, findFolder, openFirst } from '../storage/files.ts'
import type { BasicDataset, OpenOptions } from '../types.ts'
import { openIdxFolder } from './idx-folder.ts'

/** The environment variable that specifies the folder with the four Fashion-MNIST files. */
export const FASHION_MNIST_VARIABLE = 'GRADMESH_FASHION_MNIST'
/** The folder where the Debian package installs the files. */
export const FASHION_MNIST_DEBIAN = '/usr/share/datasets/fashion-mnist'

const CLASS_NAMES = ['T-shirt/top', 'Trouser', 'Pullover', 'Dress', 'Coat', 'Sandal', 'Shirt', 'Sneaker', 'Bag', 'Ankle boot']

/**
 * Opens Fashion-MNIST (Xiao 2017, arXiv:1708.07747): 60,000 training and 10,000 test images of clothing, 28×28 greyscale, in 10 classes. If
 * GRADMESH_FASHION_MNIST is set, that folder is used. Otherwise the search covers `fashion-mnist` under each data root, then the folder of
 * the Debian package. A URI cannot choose the variable or the package folder, so those two may be outside the data roots.
 *
 * @throws NotFoundError with the name of the package to install
 */
export async function openFashionMnist(uri: string, options: OpenOptions): Promise<BasicDataset> {
  return { ...(await openIdxFolder(uri, await findFashionMnist(options.dataRoots), 10, options)), classNames: CLASS_NAMES }
}

/**
 * Finds the folder that contains the Fashion-MNIST files.
 *
 * @param packaged - the folder where the system package would install them
 */
export async function findFashionMnist(dataRoots: string[] | undefined, packaged = FASHION_MNIST_DEBIAN): Promise<Folder> {
  const named = process.env[FASHION_MNIST_VARIABLE]
  if (named) return findNamed(named)
  const places: [string, string[] | undefined][] = [[packaged, undefined]]
  if (dataRoots !== undefined && dataRoots.length > 0) places.unshift(['fashion-mnist', dataRoots])
  for (const [place, roots] of places) {
    const folder = await findFolder(place, roots).catch(ignoreMissing)
    if (folder !== undefined && (await hasTrainingImages(folder))) return folder
  }
  throw new NotFoundError(
    "Fashion-MNIST is not on this machine: install it with 'apt-get install dataset-fashion-mnist', or set " +
      `${FASHION_MNIST_VARIABLE} to the folder of its IDX files`
  )
}

async function findNamed(named: string): Promise<Folder> {
  try {
    return await findFolder(named, undefined)
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error
    throw new NotFoundError(`${FASHION_MNIST_VARIABLE} is set to '${printable(named)}', which does not exist; correct it or unset it`, {
      cause: error
    })
  }
}

async function hasTrainingImages(folder: Folder): Promise<boolean> {
  const file = await openFirst(
    folder,
    ['-', '.'].flatMap(s => [`train-images${s}idx3-ubyte`, `train-images${s}idx3-ubyte.gz`])
  )
  await file?.handle.close()
  return file !== undefined
}

function ignoreMissing(error: unknown): undefined {
  if (error instanceof NotFoundError) return undefined
  throw error
}
