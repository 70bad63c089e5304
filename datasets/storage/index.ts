import { LocalStorage } from './local.ts'
import { isRemote } from './location.ts'
import { RecordingStorage } from './shared/manifest.ts'
import { SharedStorage } from './shared/storage.ts'
import type { DataStorage, StorageOptions } from './types.ts'

export { parseSize } from '../../common/index.ts'
export { refuseCredentials } from './credentials.ts'
export { isRemote, joinLocation } from './location.ts'
export type { DataStorage, FileEntry, Listing, ReadOptions, Storage, StorageOptions } from './types.ts'

/** Creates the storage that datasets read from. Close it when it is no longer needed. */
export function createStorage(options: StorageOptions = {}): DataStorage {
  const local = localStorageFor(options)
  let remote: Promise<DataStorage> | undefined
  /** The code for remote files is loaded on first use. */
  const on = <T>(location: string, act: (storage: DataStorage) => Promise<T>): Promise<T> => {
    if (!isRemote(location)) return act(local)
    remote ??= import('./remote/storage.ts').then(({ RemoteStorage }) => new RemoteStorage(options))
    return remote.then(act)
  }
  return {
    list: (location, how) => on(location, storage => storage.list(location, how)),
    stat: (location, how) => on(location, storage => storage.stat(location, how)),
    read: (file, offset, length, how) => on(file.url, storage => storage.read(file, offset, length, how)),
    localPath: (file, how) => on(file.url, storage => storage.localPath(file, how)),
    writeManifest: local.writeManifest?.bind(local),
    async close() {
      await local.close()
      // If the remote storage could not be created, the call that needed it has reported why.
      await (await remote?.catch(() => undefined))?.close()
    }
  }
}

/** Returns the storage for locations that are paths. */
function localStorageFor(options: StorageOptions): DataStorage {
  if (options.shared !== undefined) return new SharedStorage(options.shared, options)
  const local = new LocalStorage(options.dataRoots)
  return options.manifest === undefined ? local : new RecordingStorage(local, options.manifest)
}
