import { NotFoundError } from '../common/index.ts'
import { printable } from './options.ts'
import { findFixedFiles } from './presets/classic-splits.ts'
import { openRecords } from './records/open-records.ts'
import { LocalStorage } from './storage/local.ts'
import type { BasicDataset, OpenOptions } from './types.ts'
import type { UriParts } from './uri.ts'

/** The environment variable that specifies the folder with the four Fashion-MNIST files. */
export const FASHION_MNIST_VARIABLE = 'GRADMESH_FASHION_MNIST'
/** The folder where the Debian package installs the files. */
export const FASHION_MNIST_DEBIAN = '/usr/share/datasets/fashion-mnist'

const CLASS_NAMES = ['T-shirt/top', 'Trouser', 'Pullover', 'Dress', 'Coat', 'Sandal', 'Shirt', 'Sneaker', 'Bag', 'Ankle boot']

/** The URI of the files, and the data roots that it is relative to. */
interface Place {
  uri: UriParts
  dataRoots: string[] | undefined
}

/**
 * Opens Fashion-MNIST (Xiao 2017, arXiv:1708.07747): 60,000 training and 10,000 test images of clothing, 28×28 greyscale, in 10 classes. If
 * GRADMESH_FASHION_MNIST is set, that folder is used. Otherwise the search covers `fashion-mnist` under each data root, then the folder of
 * the Debian package. A URI cannot choose the variable or the package folder, so those two may be outside the data roots.
 *
 * @throws NotFoundError with the name of the package to install
 */
export async function openFashionMnist({ dataRoots: roots, signal, onProgress }: OpenOptions): Promise<BasicDataset> {
  const { uri, dataRoots } = await findFashionMnist(roots)
  const records = await openRecords(uri, { ...(dataRoots && { dataRoots }), ...(signal && { signal }), ...(onProgress && { onProgress }) })
  // The images are in memory, so the files are no longer needed.
  await records.close()
  const { shape, classes, scaling, fingerprint } = records.info
  const [train, test] = [records.train, records.test].map(({ count, read }) => ({ count, read: read! }))
  return { uri: 'fashion-mnist', shape, classes, classNames: CLASS_NAMES, scaling: scaling!, fingerprint, train, test }
}

/**
 * Finds the folder that contains the Fashion-MNIST files.
 *
 * @param packaged - the folder where the system package would install them
 */
export async function findFashionMnist(dataRoots: string[] | undefined, packaged = FASHION_MNIST_DEBIAN): Promise<Place> {
  const named = process.env[FASHION_MNIST_VARIABLE]
  const at = (location: string, roots?: string[]): Place => ({ uri: { prefix: 'idx', location, options: [] }, dataRoots: roots })
  const places = named ? [at(named)] : [...(dataRoots?.length ? [at('fashion-mnist', dataRoots)] : []), at(packaged)]
  for (const place of places) if (await findFixedFiles(place.uri, new LocalStorage(place.dataRoots))) return place
  if (named) {
    throw new NotFoundError(
      `${FASHION_MNIST_VARIABLE} is set to '${printable(named)}', which is not a folder with the four IDX files; correct it or unset it`
    )
  }
  throw new NotFoundError(
    "Fashion-MNIST is not on this machine: install it with 'apt-get install dataset-fashion-mnist', or set " +
      `${FASHION_MNIST_VARIABLE} to the folder of its IDX files`
  )
}
