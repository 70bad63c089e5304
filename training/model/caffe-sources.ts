import { existsSync } from 'node:fs'
import { dirname, normalize, resolve } from 'node:path'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { isRemote } from '../../datasets/locations.ts'
import { type CaffeData, caffeData } from '../../models/index.ts'
import { type CaffeFiles, find } from './caffe-files.ts'

/** The file that identifies a folder as an LMDB database. */
const DATABASE = 'data.mdb'
const CLASS_LOSS = /^(SoftmaxWith|Hinge|MultinomialLogistic|Infogain)Loss$/

/**
 * Returns the dataset that a net's data layers read, in the syntax of `--data`. It is a pair of LMDB databases, of image lists or of
 * lists of HDF5 files, for training and testing. They are searched for like nets. If a source is a URL, it may also
 * hold the SequenceFiles of CaffeOnSpark.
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
  const { images, arrays } = phases.TRAIN
  if (phases.TRAIN.source === undefined && phases.TEST.source === undefined) return undefined
  const found: string[] = []
  const roots: (string | undefined)[] = []
  for (const [phase, { source, images, arrays }] of Object.entries(phases)) {
    const isDatabase = images === undefined && arrays === undefined
    if (source === undefined) throw new NotFoundError(`${path}: no data layer has a source in phase ${phase}; pass --data instead`)
    const location = locationOf(source)
    const at = isRemote(location) ? location : await find(location, path, isDatabase ? DATABASE : '')
    if (at === undefined) {
      const problem = isDatabase ? 'was not found or is not an LMDB database' : 'was not found'
      throw new NotFoundError(`${path}: the source '${source}' ${problem}; pass --data instead`)
    }
    if (/[,?]/.test(at)) throw new InvalidParametersError(`${at}: the path of a dataset cannot contain a comma or question mark`)
    found.push(at)
    roots.push(images?.root ? findRoot(locationOf(images.root), source, at, path) : undefined)
  }
  const [train, test] = [images, phases.TEST.images].map(settings => JSON.stringify(settings && { ...settings, root: '' }))
  if (train !== test)
    throw new InvalidParametersError(`${path}: the TRAIN and TEST data layers have different types or image settings; pass --data instead`)
  if (arrays?.join() !== phases.TEST.arrays?.join() || (arrays !== undefined && arrays.length !== 2)) {
    throw new InvalidParametersError(
      `${path}: both phases must read the same two HDF5 arrays, the samples and the labels; pass --data instead`
    )
  }
  if (arrays !== undefined) {
    // Caffe stores all labels as floats, so only the loss tells classes from quantities.
    const task = net.messages('layer').some(layer => CLASS_LOSS.test(layer.string('type'))) ? 'classification' : 'regression'
    const [input, label] = arrays.map(encodeURIComponent)
    return `hdf5:${found.join(',')}?input=${input}&label=${label}&pixels=none&task=${task}`
  }
  if (images === undefined) return (found.some(isRemote) ? '' : 'lmdb:') + found.join(',')
  // An empty value stands for a layer without a root_folder.
  const [root = '', testRoot = ''] = roots.map(folder => folder?.replace(/[%&]/g, encodeURIComponent))
  return listOf(images, found) + (root + testRoot === '' ? '' : `&root=${root}&test-root=${testRoot}`)
}

/** Returns the path or URL for a name in a Caffe file. CaffeOnSpark writes them as Hadoop does: file:/data/train or hdfs:/data/train. */
export function locationOf(name: string): string {
  return name.replace(/^file:(\/\/)?(?=\/)/, '').replace(/^hdfs:(?=\/[^/])/, 'hdfs://')
}

function listOf({ height, width, colour }: NonNullable<CaffeData['images']>, lists: string[]): string {
  const size = height > 0 && width > 0 ? `height=${height}&width=${width}&` : ''
  return `images:${lists.join(',')}?${size}${colour ? 'bgr=1' : 'channels=1'}`
}

/**
 * Resolves a root_folder. Caffe resolves it against the same working directory as the source, so that folder is tried first.
 *
 * @param list - where the source was found
 */
function findRoot(root: string, source: string, list: string, path: string): string {
  if (isRemote(root)) return root
  const start = list.endsWith(normalize(source)) ? list.slice(0, -normalize(source).length) : ''
  const found = [start, '', dirname(path)].map(base => resolve(base, root)).find(existsSync)
  if (found === undefined) throw new NotFoundError(`${path}: the root_folder '${root}' was not found; correct it, or pass --data instead`)
  return found
}
