import { posix } from 'node:path'
import { constants, gunzipSync } from 'node:zlib'
import type { FileEntry, Listing, Storage } from '../../storage/types.ts'
import { isAuxiliary, splitFiles } from '../split-files.ts'
import type { IndexContext } from '../types.ts'
import { hasGzipMagic } from './cursor.ts'

/** The number of different extensions, and of files with each, whose first bytes are read. */
const SNIFFED_EXTENSIONS = 4
const SNIFFED_FILES = 2
const SNIFFED_BYTES = 1024
const OTHER_FORMAT = /\.(csv|tsv|jsonl?|txt|md|parquet|np[yz]|jpe?g|png)(\.gz)?$/i

/** How the files of a container are recognized. They often have no extension, as in `part-00000`. */
export interface Signature {
  name: RegExp
  magic(start: Uint8Array): boolean
}

/** Returns the files that have the format's name, or the extension of a file that starts with its magic bytes. */
export async function matchingFiles({ files, kind }: Listing, signature: Signature, storage: Storage): Promise<FileEntry[]> {
  const candidates = files.filter(file => kind === 'file' || !isAuxiliary(file))
  const named = candidates.filter(file => signature.name.test(file.name))
  if (named.length > 0) return named
  const unknown = candidates.filter(file => !OTHER_FORMAT.test(file.name))
  const groups = [...Map.groupBy(unknown, file => posix.extname(file.name).replace(/\d+/g, '0')).values()].slice(0, SNIFFED_EXTENSIONS)
  const hasMagic = async (file: FileEntry) => signature.magic(unpacked(await storage.read(file, 0, Math.min(file.size, SNIFFED_BYTES))))
  const matches = async (group: FileEntry[]) => {
    const sniffed = group.filter(file => file.size > 0).slice(0, SNIFFED_FILES)
    return (await Promise.all(sniffed.map(hasMagic))).includes(true) ? group : []
  }
  return (await Promise.all(groups.map(matches))).flat()
}

/** Returns the files of the training split, followed by those of the test split if there is one. */
export async function shardFiles(listing: Listing, signature: Signature, context: IndexContext): Promise<FileEntry[][]> {
  const matching = new Set(await matchingFiles(listing, signature, context.storage))
  const { train, test } = splitFiles(listing, file => matching.has(file), context)
  return test ? [train, test] : [train]
}

function unpacked(start: Uint8Array): Uint8Array {
  try {
    return hasGzipMagic(start) ? gunzipSync(start, { finishFlush: constants.Z_SYNC_FLUSH }) : start
  } catch {
    // A damaged stream shows nothing about the format.
    return start
  }
}
