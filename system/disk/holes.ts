/** Writes sparse files, whose runs of zeros take no room on the disk. */
import { constants, createReadStream, type Stats } from 'node:fs'
import { copyFile, open, stat } from 'node:fs/promises'

const BLOCK_BYTES = 4096
/** A file system may keep a small file in its inode, where it takes no blocks either. */
const MIN_HOLE_BYTES = 2 ** 16

export function hasHoles({ size, blocks }: Stats): boolean {
  return size - 512 * blocks >= MIN_HOLE_BYTES
}

export function isAllZeros(bytes: Uint8Array): boolean {
  return bytes[0] === 0 && Buffer.compare(bytes.subarray(1), bytes.subarray(0, -1)) === 0
}

/** Like `writeFile`, but it skips the blocks that have only zeros. */
export async function writeWithHoles(path: string, chunks: AsyncIterable<Uint8Array>, { mode = 0o666, flag = 'w' } = {}): Promise<void> {
  const file = await open(path, flag, mode)
  try {
    let position = 0
    for await (const chunk of chunks) {
      for (let start = 0, end = 0; start < chunk.length; start = end += BLOCK_BYTES) {
        while (end < chunk.length && !isAllZeros(chunk.subarray(end, end + BLOCK_BYTES))) end = Math.min(chunk.length, end + BLOCK_BYTES)
        while (start < end) start += (await file.write(chunk, start, end - start, position + start)).bytesWritten
      }
      position += chunk.length
    }
    await file.truncate(position)
  } finally {
    await file.close()
  }
}

/** Copies a file, as a clone if the file system has those. @param isSparse - @default whether the source has holes */
export async function copyWithHoles(source: string, target: string, isSparse?: boolean): Promise<void> {
  const found = await stat(source)
  if (!(isSparse ?? hasHoles(found))) return await copyFile(source, target, constants.COPYFILE_FICLONE)
  const write = () => writeWithHoles(target, createReadStream(source, { highWaterMark: 2 ** 20 }), { mode: found.mode & 0o777 })
  await (hasHoles(found) ? copyFile(source, target, constants.COPYFILE_FICLONE_FORCE).catch(write) : write())
}
