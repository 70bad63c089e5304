import { open } from 'node:fs/promises'
import { readPart } from '../projects/status.ts'
import { isSmall, readForCopy, readSmall, type Stored } from './stored.ts'

/** Returns for how many bytes a local file from `position` equals a version from `start`. A file that is gone has none. */
export async function commonBytes(
  file: string,
  stored: Stored,
  { position = 0, start = 0, end = stored.entry.bytes } = {}
): Promise<number> {
  if (isSmall(stored)) {
    const wanted = readSmall(stored).subarray(start, end)
    const found = readPart(file, wanted.length, position) ?? Buffer.of()
    return found.equals(wanted) ? wanted.length : wanted.findIndex((byte, i) => byte !== found[i])
  }
  const handle = await open(file).catch(() => undefined)
  if (handle === undefined) return 0
  let same = 0
  let own = Buffer.alloc(0)
  try {
    for await (const chunk of readForCopy(stored, start, end)) {
      if (own.length < chunk.length) own = Buffer.allocUnsafe(chunk.length)
      const { bytesRead } = await handle.read(own, 0, chunk.length, position + same)
      const found = own.subarray(0, bytesRead)
      if (!found.equals(chunk)) return same + chunk.findIndex((byte, i) => byte !== found[i])
      same += chunk.length
    }
    return same
  } finally {
    await handle.close()
  }
}

/** Whether a local file begins with the first `bytes` of a version. */
export async function startsWith(file: string, stored: Stored, bytes = stored.entry.bytes): Promise<boolean> {
  return bytes <= stored.entry.bytes && (await commonBytes(file, stored, { end: bytes })) === bytes
}
