/**
 * The manifest of a job's shared data records every `list` and `stat` that the submitter made while it indexed the dataset, so that trainers
 * can repeat them and arrive at the same fingerprint.
 *
 * It is a JSON Lines file. After the header, each call has one line, which is followed by one line for each file that it found. A file is
 * requested by the byte offset of its line, so a node can check a request without keeping a manifest of millions of files in memory.
 */

import { createReadStream } from 'node:fs'
import { mkdir, open, writeFile } from 'node:fs/promises'
import path from 'node:path'
import { createInterface } from 'node:readline'
import { checkFormatVersion, NotFoundError } from '../../../common/index.ts'
import { cacheKey } from '../block-cache.ts'
import type { DataStorage, FileEntry, Listing, ReadOptions } from '../types.ts'

const FORMAT_VERSION = 1
/** A file's line has at most three paths of 4096 bytes. */
const MAX_FILE_LINE_BYTES = 16 * 1024
const LINES_PER_WRITE = 1000
const NEWLINE = 0x0a

/** The name and the display name are left out if they follow from `url`. Only a file with `served` may be read. */
type FileLine = Pick<FileEntry, 'url' | 'size' | 'modified'> & { name?: string; displayName?: string; served?: true }
/** `unlisted` holds the files that the job reads but that no call returned. */
type CallLine = ({ list: string } & Omit<Listing, 'files'>) | { stat: string } | { unlisted: true }

export interface Manifest {
  listings: Map<string, Listing>
  stats: Map<string, FileEntry | undefined>
  /** The offset of each served file's line, by its `url`. */
  lines: Map<string, number>
}

/** Returns the key under which the blocks of a shared file are signed and cached. Later jobs of the same node can reuse those blocks. */
export function sharedKey(submitter: string, { url, size, modified }: Pick<FileEntry, 'url' | 'size' | 'modified'>): string {
  return cacheKey('shared', submitter, url, size, modified)
}

/** Passes calls on to the local storage and remembers them for the manifest. */
export class RecordingStorage implements DataStorage {
  private readonly local: DataStorage
  private readonly manifest: string
  private readonly listings = new Map<string, Listing>()
  private readonly stats = new Map<string, FileEntry | undefined>()
  private readonly served = new Map<string, FileEntry>()

  constructor(local: DataStorage, manifest: string) {
    this.local = local
    this.manifest = manifest
  }

  async list(location: string, options?: ReadOptions): Promise<Listing> {
    const listing = this.listings.get(location) ?? (await this.local.list(location, options))
    this.listings.set(location, listing)
    return copyOf(listing)
  }

  async stat(location: string, options?: ReadOptions): Promise<FileEntry | undefined> {
    const file = await this.local.stat(location, options)
    this.stats.set(location, file)
    return file
  }

  read(file: FileEntry, offset: number, length: number, options?: ReadOptions): Promise<Uint8Array> {
    this.served.set(file.url, file)
    return this.local.read(file, offset, length, options)
  }

  localPath(file: FileEntry, options?: ReadOptions): Promise<string> {
    this.served.set(file.url, file)
    return this.local.localPath(file, options)
  }

  async writeManifest(files: Iterable<FileEntry>): Promise<void> {
    for (const file of files) if (path.isAbsolute(file.url)) this.served.set(file.url, file)
    await mkdir(path.dirname(this.manifest), { recursive: true })
    await writeFile(this.manifest, inBatches(this.lines()), { mode: 0o600, flush: true })
  }

  close(): Promise<void> {
    return this.local.close()
  }

  private *lines(): Generator<object> {
    const unlisted = new Map(this.served)
    const lineOf = ({ url, name, displayName, size, modified }: FileEntry, base?: string): FileLine => ({
      url,
      size,
      modified,
      name: name === nameIn(base, url) ? undefined : name,
      displayName: displayName === url ? undefined : displayName,
      served: unlisted.delete(url) || undefined
    })
    yield { formatVersion: FORMAT_VERSION }
    for (const [list, { files, ...listing }] of this.listings) {
      yield { list, ...listing }
      for (const file of files) yield lineOf(file, listing.base)
    }
    for (const [stat, file] of this.stats) {
      yield { stat }
      if (file !== undefined) yield lineOf(file)
    }
    yield { unlisted: true }
    for (const file of unlisted.values()) yield lineOf(file)
  }
}

export async function readManifest(at: string): Promise<Manifest> {
  const manifest: Manifest = { listings: new Map(), stats: new Map(), lines: new Map() }
  let offset = 0
  let listing: Listing | undefined
  let stat: string | undefined
  // Latin-1 keeps one character per byte, and keeps Unicode's line separators in a file name from ending a line.
  for await (const text of createInterface(createReadStream(at, 'latin1'))) {
    const line = JSON.parse(Buffer.from(text, 'latin1').toString()) as CallLine | FileLine | { formatVersion: number }
    if ('formatVersion' in line) checkFormatVersion('the manifest of the shared data', line.formatVersion, FORMAT_VERSION)
    else if ('url' in line) {
      const file = toEntry(line, listing?.base)
      listing?.files.push(file)
      if (stat !== undefined) manifest.stats.set(stat, file)
      if (line.served) manifest.lines.set(line.url, offset)
    } else {
      listing = undefined
      stat = 'stat' in line ? line.stat : undefined
      if (stat !== undefined) manifest.stats.set(stat, undefined)
      if ('list' in line) {
        const { list, ...rest } = line
        listing = { ...rest, files: [] }
        manifest.listings.set(list, listing)
      }
    }
    offset += text.length + 1
  }
  return manifest
}

/** @throws NotFoundError unless the line of a served file starts at `offset` */
export async function servedFileAt(manifest: string, offset: number): Promise<FileEntry> {
  const handle = await open(manifest)
  try {
    const { buffer, bytesRead } = await handle.read(Buffer.allocUnsafe(MAX_FILE_LINE_BYTES), { position: Math.max(0, offset - 1) })
    const end = buffer.subarray(0, bytesRead).indexOf(NEWLINE, 1)
    const line = end > 1 && buffer[0] === NEWLINE ? (JSON.parse(buffer.toString('utf8', 1, end)) as FileLine) : undefined
    if (line?.served) return toEntry(line)
    throw new NotFoundError(`the job shares no file at offset ${offset} of its manifest`)
  } finally {
    await handle.close()
  }
}

/** Callers may sort or filter the arrays of a listing in place. */
export function copyOf(listing: Listing): Listing {
  return { ...listing, files: [...listing.files], emptyFolders: [...listing.emptyFolders] }
}

function toEntry({ url, name, displayName = url, size, modified }: FileLine, base?: string): FileEntry {
  return { url, name: name ?? nameIn(base, url), displayName, size, ...(modified === undefined ? {} : { modified }) }
}

function nameIn(base: string | undefined, url: string): string {
  return url.slice((base?.length ?? url.lastIndexOf('/')) + 1)
}

function* inBatches(lines: Iterable<object>): Generator<string> {
  const batch: string[] = []
  for (const line of lines) if (batch.push(`${JSON.stringify(line)}\n`) === LINES_PER_WRITE) yield batch.splice(0).join('')
  yield batch.join('')
}
