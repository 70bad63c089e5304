import { promisify } from 'node:util'
import { constants, crc32, inflateRaw, inflateRawSync } from 'node:zlib'
import { MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import type { ByteSource } from '../byte-source.ts'

const STORED = 0
const DEFLATED = 8

/** Where the bytes of a ZIP archive's member are. */
export interface Member {
  name: string
  offset: number
  size: number
  /** Set if the member is compressed. */
  deflated?: { size: number; crc: number }
}

/** Lists the `.npy` files in an archive written by `numpy.savez` or `numpy.savez_compressed`. */
export async function listMembers(source: ByteSource): Promise<Member[]> {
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
      const { fileName, compressionMethod: method, compressedSize, uncompressedSize: size } = entry
      if (!fileName.endsWith('.npy') || fileName.startsWith('__MACOSX/')) continue
      if (entry.isEncrypted() || (method !== STORED && method !== DEFLATED))
        throw new Error('it is encrypted or not compressed with deflate')
      const { fileDataStart: offset } = await archive.readLocalFileHeaderPromise(entry, { minimal: true })
      const deflated = method === DEFLATED && { deflated: { size: compressedSize, crc: entry.crc32 } }
      members.push({ name: fileName.slice(0, -'.npy'.length), offset, size, ...deflated })
    }
    return members
  } catch (cause) {
    const reason = printable((cause as Error).message)
    throw readError ?? new MalformedError(`${source.displayName}: is not a valid .npz file (${reason}); copy or save it again`, { cause })
  }
}

/** Returns a source for reading a member's header. It decompresses only as much as each read needs. */
export function memberSource(archive: ByteSource, { name, offset, size, deflated }: Member): ByteSource {
  const displayName = `${archive.displayName}, '${printable(name)}'`
  if (deflated === undefined) return { size, displayName, read: (from, length) => archive.read(offset + from, length) }
  const read = async (from: number, length: number): Promise<Uint8Array> => {
    for (let taken = 1024; ; taken *= 2) {
      const input = await archive.read(offset, Math.min(taken, deflated.size))
      const bytes = await orDamaged(displayName, () => inflateRawSync(input, { finishFlush: constants.Z_SYNC_FLUSH }))
      if (bytes.length >= from + length) return bytes.subarray(from, from + length)
      if (taken >= deflated.size) throw damagedError(displayName)
    }
  }
  return { size, displayName, read }
}

/** Decompresses a whole member and verifies its checksum. */
export async function inflateMember(archive: ByteSource, member: Member): Promise<Uint8Array> {
  const { offset, size, deflated } = member
  const { displayName } = memberSource(archive, member)
  const input = await archive.read(offset, deflated!.size)
  // With one chunk that holds everything, zlib does not have to join chunks in a second buffer.
  const options = { maxOutputLength: size, chunkSize: size + constants.Z_MIN_CHUNK }
  const bytes = await orDamaged(displayName, () => promisify(inflateRaw)(input, options))
  if (bytes.length !== size || crc32(bytes) !== deflated!.crc) throw damagedError(displayName)
  return bytes
}

async function orDamaged(displayName: string, inflate: () => Buffer | Promise<Buffer>): Promise<Buffer> {
  try {
    return await inflate()
  } catch (cause) {
    throw damagedError(displayName, cause)
  }
}

function damagedError(displayName: string, cause?: unknown): Error {
  return new MalformedError(`${displayName}: its compressed data is damaged; copy or save the file again`, { cause })
}
