import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import { type CaffeData, caffeData } from '../../../models/index.ts'
import { type CaffeFiles, find } from './caffe-files.ts'

/** The file that identifies a folder as an LMDB database. */
const DATABASE = 'data.mdb'

/**
 * Returns the dataset that a net's data layers read, in the syntax of `--data`. It is a pair of LMDB databases or of image lists, for
 * training and testing. They are searched for like nets.
 *
 * @param path - the net or solver
 * @returns undefined if the layers have no source
 * @throws NotFoundError naming the missing source
 * @throws InvalidParametersError if the layers read their data in an unsupported way
 */
export async function netDataset({ solver, net, testNet }: CaffeFiles, path: string): Promise<string | undefined> {
  const phases = { TRAIN: caffeData(net, 'TRAIN', solver?.trainState), TEST: caffeData(testNet ?? net, 'TEST', solver?.testState) }
  for (const [phase, { secondSource }] of Object.entries(phases)) {
    if (secondSource === undefined) continue
    throw new InvalidParametersError(
      `${path}: in phase ${phase} a second data layer reads '${secondSource}', but only one source is supported; pass --data instead`
    )
  }
  const { images } = phases.TRAIN
  if (phases.TRAIN.source === undefined && phases.TEST.source === undefined) return undefined
  const found: string[] = []
  for (const [phase, { source, images }] of Object.entries(phases)) {
    if (source === undefined) throw new NotFoundError(`${path}: no data layer has a source in phase ${phase}; pass --data instead`)
    // CaffeOnSpark writes file:/data/mnist_train_lmdb.
    const at = await find(source.replace(/^file:(\/\/)?(?=\/)/, ''), path, images === undefined ? DATABASE : '')
    if (at === undefined) {
      const problem = images === undefined ? 'was not found or is not an LMDB database' : 'was not found'
      throw new NotFoundError(`${path}: the source '${source}' ${problem}; pass --data instead`)
    }
    if (/[,?]/.test(at)) throw new InvalidParametersError(`${at}: the path of a dataset cannot contain a comma or question mark`)
    found.push(at)
  }
  if (JSON.stringify(images) !== JSON.stringify(phases.TEST.images))
    throw new InvalidParametersError(`${path}: the TRAIN and TEST data layers have different types or image settings; pass --data instead`)
  return images === undefined ? `lmdb:${found.join(',')}` : listOf(images, found, path)
}

function listOf({ height, width, colour, root }: NonNullable<CaffeData['images']>, lists: string[], path: string): string {
  if (root !== '')
    throw new InvalidParametersError(`${path}: root_folder '${root}' has no effect here; remove it and use full paths in the lists`)
  const size = height > 0 && width > 0 ? `height=${height}&width=${width}&` : ''
  return `images:${lists.join(',')}?${size}${colour ? 'bgr=1' : 'channels=1'}`
}
