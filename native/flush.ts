import { getSystemErrorMap } from 'node:util'
import { coreModule } from './addon.ts'

/**
 * Writes a range of a file to its disk, ahead of the fsync that must follow. Without the addon, it leaves all work to that.
 *
 * @param descriptor - it must be open for reading and writing
 * @param offset - a multiple of the page size
 * @throws the system's error, which the fsync would not report again
 */
export async function flushRange(descriptor: number, offset: number, bytes: number): Promise<void> {
  const errno = await coreModule?.flushRange(descriptor, offset, bytes)
  if (!errno) return
  const [code, message] = getSystemErrorMap().get(-errno) ?? ['UNKNOWN', `error ${errno}`]
  throw Object.assign(new Error(`${code}: ${message}, msync`), { code, errno: -errno, syscall: 'msync' })
}
