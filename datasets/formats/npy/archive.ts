import { promisify } from 'node:util'
import { constants, crc32, inflateRaw, inflateRawSync } from 'node:zlib'
import { MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import type { ByteSource } from '../byte-source.ts'
import { listZip, type Member } from '../compression/zip.ts'

/** Lists the `.npy` files in an archive written by `numpy.savez` or `numpy.savez_compressed`. */
export async function listMembers(source: ByteSource): Promise<Member[]> {
  const members = await listZip(source, '.npz', path => path.endsWith('.npy'))
  return members.map(member => ({ ...member, name: member.name.slice(0, -'.npy'.length) }))
}

/** Returns a source for reading a member's header. It decompresses only as much as each read needs. */
export function memberSource(archive: ByteSource, { name, offset, size, deflatedSize }: Member): ByteSource {
  const displayName = `${archive.displayName}, '${printable(name)}'`
  if (deflatedSize === undefined) return { size, displayName, read: (from, length) => archive.read(offset + from, length) }
  const read = async (from: number, length: number): Promise<Uint8Array> => {
    for (let taken = 1024; ; taken *= 2) {
      const input = await archive.read(offset, Math.min(taken, deflatedSize))
      const bytes = await orDamaged(displayName, () => inflateRawSync(input, { finishFlush: constants.Z_SYNC_FLUSH }))
      if (bytes.length >= from + length) return bytes.subarray(from, from + length)
      if (taken >= deflatedSize) throw damagedError(displayName)
    }
  }
  return { size, displayName, read }
}

/** Decompresses a whole member and verifies its checksum. */
export async function inflateMember(archive: ByteSource, member: Member): Promise<Uint8Array> {
  const { offset, size, crc, deflatedSize } = member
  const { displayName } = memberSource(archive, member)
  const input = await archive.read(offset, deflatedSize!)
  // With one chunk that holds everything, zlib does not have to join chunks in a second buffer.
  const options = { maxOutputLength: size, chunkSize: size + constants.Z_MIN_CHUNK }
  const bytes = await orDamaged(displayName, () => promisify(inflateRaw)(input, options))
  if (bytes.length !== size || crc32(bytes) !== crc) throw damagedError(displayName)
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
