/**
 * A manifest lists the folders and files of one shared path. The files are grouped into packs, which are what nodes send to each other: a
 * pack is the content of one large file, or of many small ones in a row. The manifest is a JSON Lines file with a header, and one line for
 * each folder and each pack. Every name begins with the last part of the shared path.
 */
import { createReadStream } from 'node:fs'
import { crc32 } from 'node:zlib'
import { z } from 'zod'
import { checkFormatVersion, MalformedError } from '../../common/index.ts'
import { totalBytes } from '../projects/listing.ts'
import { isRelativeName } from './paths.ts'

export const MAX_SHARED_ENTRIES = 2_000_000
/** What a file or a folder takes on a disk besides its content. */
export const ENTRY_BYTES = 4096
const FORMAT_VERSION = 1
/** The mean size of a pack on a disk. A file of this size has a pack of its own. */
const PACK_BYTES = 4 * 2 ** 20
const MAX_PACK_BYTES = 3 * PACK_BYTES

export interface SharedFile {
  name: string
  bytes: number
  /** The modification time, in whole seconds since 1970. */
  modified: number
  executable: boolean
}

export interface Pack<File = SharedFile> {
  cid: string
  bytes: number
  files: File[]
}

export interface Manifest {
  /** Each folder comes before its subfolders. */
  folders: string[]
  packs: Pack[]
}

const name = z.string().refine(isRelativeName)
const count = z.int().nonnegative()
const packLine = z.object({ cid: z.string().regex(/^\w{1,128}$/), files: z.array(z.tuple([name, count, count, z.boolean()])).min(1) })

/** Whether a pack is one file, which may be too large for the memory. */
export function isLarge({ files }: Pick<Pack, 'files'>): boolean {
  return files.length === 1 && files[0]!.bytes >= PACK_BYTES
}

/** Groups files into packs. A hash of its name decides whether a file ends a pack, so adding or removing one leaves the other packs alone. */
export function* inPacks<File extends SharedFile>(files: readonly File[]): Generator<File[]> {
  const pack: File[] = []
  let size = 0
  for (const file of files) {
    if (file.bytes >= PACK_BYTES) {
      yield [file]
      continue
    }
    pack.push(file)
    size += file.bytes + ENTRY_BYTES
    const isLast = crc32(file.name) / 2 ** 32 < (file.bytes + ENTRY_BYTES) / PACK_BYTES
    if (!isLast && size < MAX_PACK_BYTES - PACK_BYTES) continue
    yield pack.splice(0)
    size = 0
  }
  if (pack.length > 0) yield pack
}

export function* encodeManifest({ folders, packs }: Manifest): Generator<string> {
  const line = (value: unknown): string => `${JSON.stringify(value)}\n`
  yield line({ formatVersion: FORMAT_VERSION })
  for (const folder of folders) yield line(folder)
  for (const { cid, files } of packs) yield line({ cid, files: files.map(file => [file.name, file.bytes, file.modified, file.executable]) })
}

/** @throws MalformedError if a line is invalid, or a name leads out of the shared folder */
export async function readManifest(path: string): Promise<Manifest> {
  const manifest: Manifest = { folders: [], packs: [] }
  let entries = 0
  let unfinished = ''
  for await (const chunk of createReadStream(path, 'utf8')) {
    const lines = (unfinished + chunk).split('\n')
    unfinished = lines.pop()!
    for (const text of lines) {
      const line = JSON.parse(text)
      if (line?.formatVersion !== undefined) {
        checkFormatVersion(path, line.formatVersion, FORMAT_VERSION)
      } else if (typeof line === 'string' && isRelativeName(line)) {
        manifest.folders.push(line)
        entries++
      } else {
        manifest.packs.push(parsePack(line))
        entries += line.files.length
      }
    }
    if (entries > MAX_SHARED_ENTRIES) throw new MalformedError(`${path} lists more than ${MAX_SHARED_ENTRIES} files and folders`)
  }
  if (unfinished !== '') throw new MalformedError(`${path} ends in the middle of a line`)
  return manifest
}

function parsePack(line: unknown): Pack {
  const { data } = packLine.safeParse(line)
  if (data !== undefined) {
    const files = data.files.map(([name, bytes, modified, executable]) => ({ name, bytes, modified, executable }))
    const pack = { cid: data.cid, bytes: totalBytes(files), files }
    if (isLarge(pack) || pack.bytes <= MAX_PACK_BYTES) return pack
  }
  throw new MalformedError(`the list of shared files has an invalid line: ${JSON.stringify(line).slice(0, 200)}`)
}
