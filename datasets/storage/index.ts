import type { DataFolders } from '../types.ts'
import { LocalStorage } from './local.ts'
import type { DataStorage } from './types.ts'

export { isRemote, joinLocation } from './location.ts'
export type { DataStorage, FileEntry, Listing, ReadOptions, Storage } from './types.ts'

/** Creates the storage that datasets read from. Close it when it is no longer needed. */
export function createStorage(options: DataFolders = {}): DataStorage {
  return new LocalStorage(options.dataRoots)
}
