import { rename, rm, writeFile } from 'node:fs/promises'

/** Writes a file under a temporary name and renames it, so that it is never seen incomplete. An iterable's parts are concatenated. */
export async function writeAtomically(path: string, content: string | Uint8Array | Iterable<Uint8Array>): Promise<void> {
  const temporary = `${path}.${process.pid}.part`
  try {
    await writeFile(temporary, content, { flush: true })
    await rename(temporary, path)
  } catch (error) {
    await rm(temporary, { force: true })
    throw error
  }
}
