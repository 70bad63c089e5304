// Opens the files that exports and backups read and write, and reports a wrong path as invalid input.
import { constants } from 'node:fs'
import { access, type FileHandle, open, stat } from 'node:fs/promises'
import { dirname } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { writeAtomically } from '../system/disk/index.ts'

/** Opens a file that is read twice, so it must not be a pipe. @throws InvalidParametersError */
export async function openRegularFile(path: string): Promise<FileHandle> {
  try {
    if (!(await stat(path)).isFile()) throw new Error('it is not a regular file')
    return await open(path)
  } catch (error) {
    throw new InvalidParametersError(`cannot read ${path}: ${reasonOf(error)}`)
  }
}

/** Writes a file that only its owner can read. If `content` throws, an earlier file stays as it was. @throws InvalidParametersError */
export async function writePrivateFile(path: string, content: AsyncIterable<string | Uint8Array>): Promise<void> {
  try {
    await access(`${dirname(path)}/`, constants.W_OK)
    // The rename would replace a device such as /dev/stdout.
    if ((await stat(path).catch(() => undefined))?.isFile() === false) throw new Error('it is not a regular file')
  } catch (error) {
    throw new InvalidParametersError(`cannot write ${path}: ${reasonOf(error)}`)
  }
  await writeAtomically(path, content, { mode: 0o600, flush: 'entry' })
}

/** Returns the message of a system error without its code and path. */
function reasonOf(error: unknown): string {
  return (error as Error).message.replace(/^E[A-Z]+: ([^,]+),.*/s, '$1')
}
