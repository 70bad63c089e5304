import { MalformedError, NotFoundError } from '../../common/index.ts'
import type { FileEntry } from './types.ts'

/** @throws MalformedError if the range is not inside the file. Offsets usually come from the file itself, which is then damaged. */
export function checkRange(file: FileEntry, offset: number, length: number): void {
  if (!Number.isSafeInteger(offset) || !Number.isSafeInteger(length) || offset < 0 || length < 0)
    throw new MalformedError(`${file.displayName}: is damaged: it refers to ${length} bytes at offset ${offset}`)
  if (offset + length > file.size)
    throw new MalformedError(`${file.displayName}: is truncated: expected ${offset + length} bytes, found ${file.size}`)
}

export function changedError(file: FileEntry): Error {
  return new MalformedError(`${file.displayName}: has changed since it was listed; do not modify data while a job reads it`)
}

export function brokenLinkError(file: FileEntry): Error {
  return new NotFoundError(`'${file.displayName}' is a broken link or has been deleted; restore or remove it`)
}
