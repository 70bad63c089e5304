import { LocalStorage } from './local.ts'
import type { DataStorage, StorageOptions } from './types.ts'

export { refuseCredentials } from './credentials.ts'
export { isRemote, joinLocation } from './location.ts'
export type { DataStorage, FileEntry, Listing, ReadOptions, Storage, StorageOptions } from './types.ts'

/** Creates the storage that datasets read from. Close it when it is no longer needed. */
export function createStorage(options: StorageOptions = {}): DataStorage {
  return new LocalStorage(options.dataRoots)
}
