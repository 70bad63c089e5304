/** Lists the files of a ZIP archive, or of a tar archive that may be compressed. */
import { buffer } from 'node:stream/consumers'
import type { ByteSource } from './byte-source.ts'
import { compressionOf, decompress } from './compression/streams.ts'
import { listZip, memberChunks } from './compression/zip.ts'
import { Cursor } from './containers/cursor.ts'
import { tarMembers } from './tar.ts'

/** A compressed tar archive has no index, so it is listed only as far as about a second of decompression reaches. */
const MAX_EXPANDED_BYTES = { gzip: 2 ** 28, Zstandard: 2 ** 28, xz: 2 ** 26, bzip2: 2 ** 24 }

export interface ArchiveMember {
  path: string
  size: number
  /** It works only until the next member is requested. */
  read(): Promise<Uint8Array>
}

/** @param matches - chooses the members by their paths @throws MalformedError if the archive is damaged */
export async function* zipFiles(source: ByteSource, matches: (path: string) => boolean): AsyncGenerator<ArchiveMember> {
  for (const member of await listZip(source, 'ZIP', matches))
    yield { path: member.name, size: member.size, read: () => buffer(memberChunks(source, member)) }
}

/** @throws MalformedError if the archive is damaged, and at the end of what can be listed of a compressed one */
export async function* tarFiles(source: ByteSource, matches: (path: string) => boolean): AsyncGenerator<ArchiveMember> {
  const compression = compressionOf(await source.read(0, Math.min(8, source.size)))
  const chunks = compression && decompress(source, compression)
  const cursor = Cursor.ofSource(chunks ? forwardSource(chunks, MAX_EXPANDED_BYTES[compression!], source.displayName) : source)
  try {
    for await (const { path, kind, size } of tarMembers(cursor, false))
      if (kind === 'file' && matches(path)) yield { path, size, read: () => cursor.take(size) }
  } finally {
    // A decoder may fail when it is stopped, which says nothing about the members so far.
    await chunks?.return(undefined).catch(() => {})
  }
}

/** Returns a source whose offsets must not decrease. Its reads are short at the end of the stream. */
function forwardSource(chunks: AsyncIterator<Uint8Array>, size: number, displayName: string): ByteSource {
  let kept: Buffer = Buffer.alloc(0)
  let end = 0
  const read = async (offset: number, length: number): Promise<Uint8Array> => {
    const parts: Uint8Array[] = [kept]
    let start = end - kept.length
    while (end < offset + length) {
      if (end <= offset) {
        parts.length = 0
        start = end
      }
      const { done, value } = await chunks.next()
      if (done) break
      // A decoder may use its buffer again.
      parts.push(Buffer.from(value))
      end += value.length
    }
    kept = Buffer.concat(parts).subarray(offset - start)
    return kept.subarray(0, length)
  }
  return { size, displayName, read }
}
