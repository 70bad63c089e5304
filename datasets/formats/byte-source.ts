import { readFully, type SourceFile } from '../storage/files.ts'
import type { FileEntry, Storage } from '../storage/types.ts'

/** A file for a parser that works both on open local files and on a storage. */
export interface ByteSource {
  size: number
  displayName: string
  /** Returns exactly `length` bytes, which the caller must not modify. */
  read(offset: number, length: number): Promise<Uint8Array>
}

export function storedSource(storage: Storage, file: FileEntry, signal?: AbortSignal): ByteSource {
  return { size: file.size, displayName: file.displayName, read: (offset, length) => storage.read(file, offset, length, { signal }) }
}

export function openFileSource(file: SourceFile, signal?: AbortSignal): ByteSource {
  return {
    size: file.size,
    displayName: file.displayName,
    async read(offset, length) {
      const bytes = new Uint8Array(length)
      await readFully(file, bytes, offset, signal)
      return bytes
    }
  }
}
