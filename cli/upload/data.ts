import { existsSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { NotFoundError } from '../../common/index.ts'
import { createStorage } from '../../datasets/index.ts'
import { BUILT_IN_NAMES, isRemote, joinUri, parseUri } from '../../datasets/locations.ts'
import { PATH_OPTIONS } from '../../library/commands.ts'
import { type UploadArchive, uploaded } from './archive.ts'

/** Adds the files of a dataset that are on this machine, and returns its URI on the node. Any other location stays the node's to find. */
export async function addData(archive: UploadArchive, uri: string): Promise<string> {
  const storage = createStorage()
  const list = (path: string) =>
    storage.list(path).catch(error => {
      if (error instanceof NotFoundError) return undefined
      throw error
    })
  const addLocation = async (location: string): Promise<string> => {
    if (isRemote(location) || BUILT_IN_NAMES.includes(location) || !location.startsWith('/')) return location
    // A location may be a pair of paths with a comma between them.
    for (const paths of [[location], location.split(',')]) {
      const listings = await Promise.all(paths.map(list))
      if (listings.includes(undefined)) continue
      for (const { base, files } of listings.filter(listing => listing !== undefined)) {
        const markers = await Promise.all(tableMarkersAbove(base).map(list))
        for (const { url } of [...files, ...markers.flatMap(marker => marker?.files ?? [])]) await archive.addFile(url)
      }
      return paths.map(uploaded).join(',')
    }
    return location
  }
  const addUri = async (text: string): Promise<string> => {
    const { prefix, location, options } = parseUri(text)
    for (const option of options) if (PATH_OPTIONS.includes(option[0]) && option[1] !== '') option[1] = await addUri(option[1])
    return joinUri({ prefix, location: await addLocation(location), options })
  }
  return await addUri(uri).finally(() => storage.close())
}

/** Returns the paths that make a folder part of a Delta or Hudi table. Without them, the node would read deleted rows. */
function tableMarkersAbove(folder: string): string[] {
  const own = ['_delta_log', '.hoodie/hoodie.properties'].map(name => join(folder, name)).filter(existsSync)
  return dirname(folder) === folder ? own : [...own, ...tableMarkersAbove(dirname(folder))]
}
