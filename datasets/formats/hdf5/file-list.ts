import { posix } from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { joinLocation } from '../../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../../storage/types.ts'
import type { IndexContext } from '../types.ts'

const MAX_LIST_BYTES = 2 ** 24
/** The number of the list's parent folders that a relative path may start from. */
const MAX_PARENTS = 6

export function isHdf5Name(name: string): boolean {
  return /\.(h5|hdf5?|he5)$/i.test(name)
}

/** Returns whether a file is text whose first line names an HDF5 file. */
export async function isFileList(file: FileEntry, storage: Storage): Promise<boolean> {
  if (file.size > MAX_LIST_BYTES) return false
  const start = await storage.read(file, 0, Math.min(file.size, 4096))
  return !start.includes(0) && isHdf5Name(linesOf(start)[0] ?? '')
}

/** Finds the files that the source of Caffe's HDF5Data layer lists. Caffe resolves them against its working directory, which is unknown. */
export async function readFileList({ base, files: [list] }: Listing, { storage, signal }: IndexContext): Promise<FileEntry[]> {
  const { displayName, size } = list!
  const bytes = size > MAX_LIST_BYTES ? undefined : await storage.read(list!, 0, size, { signal })
  if (bytes === undefined || bytes.includes(0) || linesOf(bytes).length === 0) {
    throw new MalformedError(`${displayName}: is neither an HDF5 file nor a list of HDF5 files; check the path, or copy it again`)
  }
  const find = async (line: string): Promise<FileEntry> => {
    const parents = Array.from({ length: MAX_PARENTS + 1 }, (_, up) => joinLocation(joinLocation(base, '../'.repeat(up) || '.'), line))
    let denied: unknown
    for (const location of new Set([...parents, joinLocation(base, posix.basename(line))])) {
      try {
        const file = await storage.stat(location, { signal })
        if (file !== undefined) return file
      } catch (error) {
        // A parent folder may be outside the data roots. That matters only if the file is nowhere else.
        if (!(error instanceof InvalidParametersError)) throw error
        if (location === parents[0]) denied = error
      }
    }
    throw (
      denied ?? new NotFoundError(`${displayName}: lists '${printable(line)}', which is not in its folder or a parent; correct the path`)
    )
  }
  const files: FileEntry[] = []
  // The list is one split, so the words in the files' names must not divide it.
  for (const line of linesOf(bytes)) files.push({ ...(await find(line)), name: `${files.length}.h5` })
  return files
}

function linesOf(bytes: Uint8Array): string[] {
  const lines = new TextDecoder().decode(bytes).split(/[\r\n]+/)
  return lines.map(line => line.trim()).filter(Boolean)
}
