/**
 * The file of `mesh backup`. It begins with a line that names the format and its version, and continues with frames. A frame has a length
 * of 4 bytes, a type of 1 byte, its content, and the SHA-256 hash of the previous hash and those three. The last frame is a summary in
 * JSON, and the others are parts, which only a node interprets. A frame that is changed, missing or out of place therefore breaks a hash.
 */
import { createHash } from 'node:crypto'
import type { FileHandle } from 'node:fs/promises'
import { checkFormatVersion, MalformedError } from '../common/index.ts'
import type { BackupCounts, BackupItem } from '../node/service-types.ts'
import { MAX_STATE_LINE_LENGTH } from '../web/client/index.ts'
import { openRegularFile, writePrivateFile } from './user-files.ts'

const FORMAT = 1
const FIRST_LINE = /^gradmesh-backup (\d{1,9})\n/
const [PART, SUMMARY] = [1, 2]
const HEADER_BYTES = 5
const HASH_BYTES = 32

/** Where a backup comes from. */
export interface BackupOrigin {
  /** The id of the mesh. */
  mesh: string
  /** When the backup began, in milliseconds since 1970. */
  time: number
}

export interface BackupSummary extends BackupOrigin, BackupCounts {
  /** Whether the node has confirmed that it sent all parts. */
  confirmed?: boolean
}

/** Writes the file, which appears only when it is complete. It leaves out the warnings. */
export async function writeBackup(
  path: string,
  origin: BackupOrigin,
  items: AsyncIterable<BackupItem>,
  onProgress: (counts: BackupCounts) => void = () => {}
): Promise<BackupSummary> {
  const counts: BackupCounts = { actors: 0, deployments: 0, jobs: 0, files: 0 }
  let hash: Uint8Array = Buffer.from(`gradmesh-backup ${FORMAT}\n`)
  const frame = (type: number, bytes: Uint8Array): Uint8Array[] => {
    const header = Buffer.alloc(HEADER_BYTES, type)
    header.writeUInt32BE(bytes.length)
    hash = nextHash(hash, header, bytes)
    return [header, bytes, hash]
  }
  const content = async function* (): AsyncGenerator<Uint8Array> {
    yield hash
    for await (const part of items) {
      if ('warning' in part) continue
      yield* frame(PART, part.bytes)
      for (const key of Object.keys(counts) as (keyof BackupCounts)[]) counts[key] += part.counts[key] ?? 0
      onProgress(counts)
    }
    yield* frame(SUMMARY, Buffer.from(JSON.stringify({ ...origin, ...counts, confirmed: true })))
  }
  await writePrivateFile(path, content())
  return { ...origin, ...counts, confirmed: true }
}

/**
 * Passes each part of a file to `onPart` once its hash has been checked.
 *
 * @param onPart - also receives the share of the file that has been read, from 0 to 1
 * @throws InvalidParametersError if the file cannot be read, or MalformedError if it is truncated, damaged or of a newer release
 */
export async function readBackup(path: string, onPart?: (part: Uint8Array, share: number) => Promise<void>): Promise<BackupSummary> {
  const file = await openRegularFile(path)
  try {
    const { size } = await file.stat()
    const match = FIRST_LINE.exec((await readAt(file, 0, 32)).toString('latin1'))
    if (match === null) throw new MalformedError(`${path} is not a file of mesh backup`)
    checkFormatVersion(path, Number(match[1]), FORMAT)
    let hash: Uint8Array = Buffer.from(match[0])
    for (let at = hash.length; ;) {
      const damaged = () => new MalformedError(`${path} is damaged at or after byte ${at}; use another copy of the backup`)
      const header = await readAt(file, at, HEADER_BYTES)
      const length = header.length === HEADER_BYTES ? header.readUInt32BE() : 0
      const end = at + HEADER_BYTES + length + HASH_BYTES
      if (length > MAX_STATE_LINE_LENGTH) throw damaged()
      if (end > size) throw new MalformedError(`${path} is truncated or damaged: it ends too early, after ${size} bytes; use another copy`)
      const rest = await readAt(file, at + HEADER_BYTES, length + HASH_BYTES)
      const bytes = rest.subarray(0, length)
      hash = nextHash(hash, header, bytes)
      const isLast = header[HEADER_BYTES - 1] === SUMMARY
      if (!rest.subarray(length).equals(hash) || (isLast && end < size)) throw damaged()
      if (isLast) return JSON.parse(bytes.toString())
      await onPart?.(bytes, end / size)
      at = end
    }
  } finally {
    await file.close()
  }
}

function nextHash(previous: Uint8Array, header: Uint8Array, bytes: Uint8Array): Uint8Array {
  return createHash('sha256').update(previous).update(header).update(bytes).digest()
}

/** Returns fewer bytes only at the end of the file. */
async function readAt(file: FileHandle, position: number, length: number): Promise<Buffer> {
  const buffer = Buffer.allocUnsafe(length)
  let filled = 0
  while (filled < length) {
    const { bytesRead } = await file.read(buffer, filled, length - filled, position + filled)
    if (bytesRead === 0) break
    filled += bytesRead
  }
  return buffer.subarray(0, filled)
}
