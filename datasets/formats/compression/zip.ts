// Lists and reads the members of ZIP archives, which include NumPy's .npz files and Excel's workbooks.
import { crc32, createInflateRaw } from 'node:zlib'
import { MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { type ByteSource, sourceChunks } from '../byte-source.ts'
import { check, damageError } from '../damage.ts'
import { OUTPUT_CHUNK_BYTES, transformed } from './streams.ts'

const STORED = 0
const DEFLATED = 8

/** Where the bytes of a ZIP archive's member are. */
export interface Member {
  name: string
  offset: number
  size: number
  crc: number
  /** The number of stored bytes, if the member is compressed. */
  deflatedSize?: number
}

export function hasZipMagic(head: Uint8Array): boolean {
  return Buffer.from(head.subarray(0, 4)).toString('hex') === '504b0304'
}

/**
 * Lists the files of an archive whose paths `matches` accepts.
 *
 * @param kind - names the kind of file in a message, such as `.npz`
 * @throws MalformedError if the archive is damaged, or one of these files is encrypted or has another codec than deflate
 */
export async function listZip(source: ByteSource, kind: string, matches: (path: string) => boolean): Promise<Member[]> {
  const { default: yauzl } = await import('yauzl')
  let readError: unknown
  const reader = new (class extends yauzl.RandomAccessReader {
    override read(into: Buffer, at: number, length: number, position: number, done: (error: Error | null) => void): void {
      source.read(position, length).then(
        bytes => {
          into.set(bytes, at)
          done(null)
        },
        error => {
          readError = error
          done(error)
        }
      )
    }
  })()
  try {
    const archive = await yauzl.fromRandomAccessReaderPromise(reader, source.size, { autoClose: false })
    const members: Member[] = []
    for await (const entry of archive.eachEntry()) {
      const { fileName: name, compressionMethod: method, compressedSize, uncompressedSize: size } = entry
      if (name.endsWith('/') || name.startsWith('__MACOSX/') || !matches(name)) continue
      check(!entry.isEncrypted() && (method === STORED || method === DEFLATED), 'it is encrypted or not compressed with deflate')
      const { fileDataStart: offset } = await archive.readLocalFileHeaderPromise(entry, { minimal: true })
      members.push({ name, offset, size, crc: entry.crc32, ...(method === DEFLATED && { deflatedSize: compressedSize }) })
    }
    return members
  } catch (cause) {
    const reason = printable((cause as Error).message)
    throw (
      readError ?? new MalformedError(`${source.displayName}: is not a valid ${kind} file (${reason}); copy or save it again`, { cause })
    )
  }
}

/** Yields the content of a member, and verifies its size and checksum. */
export async function* memberChunks(archive: ByteSource, { offset, size, crc, deflatedSize }: Member): AsyncGenerator<Uint8Array> {
  const stored = sourceChunks(archive, offset, offset + (deflatedSize ?? size))
  let [foundSize, foundCrc] = [0, 0]
  try {
    const chunks = deflatedSize === undefined ? stored : transformed(stored, createInflateRaw({ chunkSize: OUTPUT_CHUNK_BYTES }))
    for await (const chunk of chunks) {
      foundSize += chunk.length
      foundCrc = crc32(chunk, foundCrc)
      check(foundSize <= size, 'a member is larger than stated')
      yield chunk
    }
    check(foundSize === size && foundCrc === crc, 'a checksum is wrong')
  } catch (error) {
    throw damageError(error, archive.displayName, 'ZIP')
  }
}
