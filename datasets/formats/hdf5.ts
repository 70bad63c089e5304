import type { FileEntry, Storage } from '../storage/types.ts'
import { findColumns, nameOf, rowCount } from './arrays/columns.ts'
import { listAll, selectFiles } from './arrays/files.ts'
import { createReader, indexSplits } from './arrays/reader.ts'
import { Hdf5Access, type Hdf5Array, MAX_READ_BYTES, SMALL_ARRAY_BYTES } from './hdf5/access.ts'
import { isFileList, isHdf5Name, readFileList } from './hdf5/file-list.ts'
import type { Format } from './types.ts'

const SIGNATURE = Buffer.from('\x89HDF\r\n\x1a\n', 'latin1')
/** The signature may follow a block of the user's own data. MATLAB writes one of 512 bytes. */
const SIGNATURE_OFFSETS = [0, 512, 1024, 2048]

/** HDF5 files, or a text file that lists them. The first axis of each array indexes the samples. */
export const hdf5Format: Format<Hdf5Array[][]> = {
  name: 'hdf5',

  async recognizes({ kind, files }, storage) {
    if (files.some(file => isHdf5Name(file.name))) return true
    return kind === 'file' && ((await hasSignature(files[0]!, storage)) || (await isFileList(files[0]!, storage)))
  },

  async index(listing, context) {
    const { storage, signal } = context
    const single = listing.kind === 'file' ? listing.files[0] : undefined
    const isList = single !== undefined && !isHdf5Name(single.name) && !(await hasSignature(single, storage))
    const files = isList ? await readFileList(listing, context) : selectFiles(listing, file => isHdf5Name(file.name), 'HDF5', context)
    const access = await Hdf5Access.create(storage)
    try {
      const splits = findColumns(await listAll(files, file => access.list(file, signal)), context)
      return await indexSplits(splits, access, (array, shards) => {
        const { chunkRows, rowBytes } = array
        if (chunkRows === undefined || rowCount(shards) * rowBytes <= SMALL_ARRAY_BYTES) return undefined
        const parts = Math.ceil((chunkRows * rowBytes) / MAX_READ_BYTES)
        if (parts > 1 && array === shards[0]) {
          context.note(
            `a chunk of ${nameOf(array)} spans ${chunkRows} samples and is read ${parts} times; chunks of whole samples are faster`
          )
        }
        return Math.ceil(chunkRows / parts)
      })
    } finally {
      await access.close()
    }
  },

  open: async (index, storage) => createReader(index, await Hdf5Access.create(storage))
}

async function hasSignature(file: FileEntry, storage: Storage): Promise<boolean> {
  const start = await storage.read(file, 0, Math.min(file.size, SIGNATURE_OFFSETS.at(-1)! + SIGNATURE.length))
  return SIGNATURE_OFFSETS.some(offset => SIGNATURE.equals(start.subarray(offset, offset + SIGNATURE.length)))
}
