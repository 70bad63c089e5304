import { createHash } from 'node:crypto'
import { NotFoundError } from '../../common/index.ts'
import type { FileEntry } from '../storage/types.ts'
import type { InferenceHints } from '../types.ts'
import { findColumns, nameOf } from './arrays/columns.ts'
import { hashRest, listAll, selectFiles } from './arrays/files.ts'
import { createReader, indexSplits } from './arrays/reader.ts'
import { listArrays, NpyAccess, type NpyArray } from './npy/access.ts'
import { hasNpyMagic } from './npy/header.ts'
import type { Format, IndexContext } from './types.ts'

/** The files that are read from a folder, whatever else it contains, and the dtypes that the classic digest covers. */
const STANDARD_FILES = ['x_train.npy', 'y_train.npy', 'x_test.npy', 'y_test.npy']
const CLASSIC_DTYPE = /^[<|=](b1|[ui][124]|i8|f[48])$/

const isNumpy = ({ name }: FileEntry): boolean => /\.np[yz]$/i.test(name)

/** NumPy's `.npy` files and `.npz` archives. The first axis of each array indexes the samples. */
export const npyFormat: Format<NpyArray[][]> = {
  name: 'npy',

  async recognizes({ kind, files }, storage) {
    if (files.some(isNumpy)) return true
    return kind === 'file' && hasNpyMagic(await storage.read(files[0]!, 0, Math.min(8, files[0]!.size)))
  },

  async index(listing, context: IndexContext & InferenceHints) {
    const { storage, signal, options } = context
    const standard = STANDARD_FILES.every(name => listing.files.some(file => file.name === name))
    const onlyStandard = standard && !options.has('input') && !options.has('label')
    const files = selectFiles(listing, file => (onlyStandard ? STANDARD_FILES.includes(file.name) : isNumpy(file)), '.npy or .npz', context)
    const arrays = await listAll(files, file => listArrays(file, storage, signal))
    const splits = findColumns(arrays, context, standard ? 'test' : undefined)
    if (splits.train.length === 1 && !context.labelsOptional) {
      throw new NotFoundError(
        `${nameOf(splits.train[0]!.shards[0]!)} is the only training array; ` +
          'give a folder or an .npz file with both samples and labels, such as x_train.npy and y_train.npy'
      )
    }
    return await indexSplits(splits, new NpyAccess(storage), ({ entry, header, shape }, shards) => {
      if (entry?.deflatedSize !== undefined) return shards.length > 1 ? shape[0] : undefined
      return header.fortran ? 1 : undefined
    })
  },

  open(index, storage) {
    const sharded = index.details.filter(shards => shards.length > 1)
    return createReader(index, new NpyAccess(storage, sharded.flat()))
  },

  async classicDigest(train, test, storage) {
    const arrays = [...train.details.flat(), ...test.details.flat()]
    const hash = createHash('sha256').update('npy 1;')
    for (const name of STANDARD_FILES) {
      const array = arrays.find(({ file, part, entry }) => file.name === name && part === undefined && entry === undefined)
      if (array === undefined || array.header.fortran || !CLASSIC_DTYPE.test(array.type.dtype)) return undefined
      const { file, header, type } = array
      hash.update(`${type.dtype.slice(1)} ${header.shape.join('x')};`)
      await hashRest(hash, file, header.start, storage)
    }
    return hash.digest('hex')
  }
}
